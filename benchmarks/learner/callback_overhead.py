"""Measure the overhead of `DiLoCoCallback` in the training thread, as a fraction of the step time.

    python benchmarks/learner/callback_overhead.py [--steps 60] [--wire_format bf16] [--divided]

One learner trains a Llama (27 M parameters on one CPU thread, or 0.4 B on a GPU) with a syncer in another process. The
number of fragments equals the sync interval, so one fragment is sent and one received at every step. The script times
each step, the callback's work between steps and the token-counting hook. On a GPU, it first runs a baseline without the
callback, because some of the overhead is asynchronous.

With --divided, the script's batch is four times as large, and the learner trains a quarter of it, as one of four would.
The overhead then includes cutting and collating that part, and weighting its loss, which is also printed by itself.

Exits with 1 if the mean or the 95th percentile exceeds 2 % of the mean step. The maximum is printed but not checked,
because it depends on other load. tests/integrations/test_stalled_link.py checks that no step waits for the network.
"""

import argparse
import itertools
import json
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

from hf_diloco import DiLoCoCallback, DiLoCoPlugin
from hf_diloco.data import tokens
from hf_diloco.integrations.trainer.accumulation import DividedLoss
from hf_diloco.integrations.trainer.adapter import TrainerAdapter
from hf_diloco.integrations.trainer.data import TrainerData

MOST_SHARE = 0.02
NUM_PARTS = 4
WARM_UP_STEPS = 26  # until every fragment has been merged once and all buffers exist


class Timed(DiLoCoCallback):
    """A callback that times its own work."""

    def __init__(self, plugin: DiLoCoPlugin) -> None:
        super().__init__(plugin)
        self.seconds: list[float] = []
        self.hook_seconds = 0.0
        self.division_seconds: list[float] = []

    def on_step_end(self, *args: Any, **kwargs: Any) -> None:
        started = time.perf_counter()
        super().on_step_end(*args, **kwargs)
        self.seconds.append(time.perf_counter() - started + self.hook_seconds)
        self.hook_seconds = 0.0


class StepClock(TrainerCallback):
    """A callback that measures the duration of each step, including the time spent in `DiLoCoCallback`."""

    def __init__(self) -> None:
        self.times: list[float] = []

    def on_step_begin(self, *args: Any, **kwargs: Any) -> None:
        if torch.cuda.is_available():
            torch.cuda.synchronize()  # the thread runs ahead of it
        self.times.append(time.perf_counter())

    def steps(self) -> list[float]:
        """Return the step times after the warmup."""
        return [later - earlier for earlier, later in itertools.pairwise(self.times)][WARM_UP_STEPS:]


def time_hook(callback: Timed) -> None:
    """Add the time for counting tokens and for exchanging updates to ``callback.hook_seconds``."""
    inner, record_step = tokens.TokenCounter._before_forward, TrainerAdapter._record_step

    def before_forward(self: tokens.TokenCounter, *args: Any) -> None:
        started = time.perf_counter()
        inner(self, *args)
        callback.hook_seconds += time.perf_counter() - started

    def timed_record_step(self: TrainerAdapter) -> None:
        started = time.perf_counter()
        record_step(self)
        callback.hook_seconds += time.perf_counter() - started

    tokens.TokenCounter._before_forward = before_forward  # type: ignore[method-assign]
    TrainerAdapter._record_step = timed_record_step  # type: ignore[method-assign]


def time_division(callback: Timed) -> None:
    """Add the time for loading and weighting a part to ``callback.hook_seconds`` and ``callback.division_seconds``."""
    batches, weighted_backward = TrainerData.batches, DividedLoss._backward

    def add_since(started: float) -> None:
        seconds = time.perf_counter() - started
        callback.hook_seconds += seconds
        callback.division_seconds[-1] += seconds

    def timed_batches(self: TrainerData, *args: Any, **kwargs: Any) -> Any:
        callback.division_seconds.append(0.0)
        started = time.perf_counter()
        result = batches(self, *args, **kwargs)
        add_since(started)
        return result

    def timed_backward(self: DividedLoss, backward: Callable[..., Any], loss: torch.Tensor, **kwargs: Any) -> Any:
        started = time.perf_counter()
        weighted = weighted_backward(self, lambda result: result, loss)
        add_since(started)
        if self.batch is None or self.batch.part is None:
            raise SystemExit("the batch was not divided")
        return backward(weighted, **kwargs)

    TrainerData.batches = timed_batches  # type: ignore[method-assign]
    DividedLoss._backward = timed_backward  # type: ignore[method-assign]


def start_syncer(directory: Path, *flags: str) -> tuple[subprocess.Popen[bytes], str]:
    command = [sys.executable, "-m", "hf_diloco.cli.main", "syncer", "--listen", "127.0.0.1:0"]
    command += ["--run-dir", str(directory), "--num-fragments", "24", "--sync-every", "24"]
    syncer = subprocess.Popen([*command, *flags], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    status = directory / "status.json"
    while not status.exists():
        if syncer.poll() is not None:
            raise SystemExit("the syncer did not start")
        time.sleep(0.1)
    return syncer, json.loads(status.read_text())["address"]


def sizes(*, is_tiny: bool) -> tuple[int, int, int]:
    """Return the width and depth of the model, and the examples of a step."""
    if is_tiny:
        return 64, 1, 1
    return (1536, 14, 32) if torch.cuda.is_available() else (512, 7, 4)


def train(num_steps: int, *callbacks: TrainerCallback, is_tiny: bool, num_parts: int = 1) -> int:
    """Train a new model and return its number of parameters."""
    torch.manual_seed(0)
    on_gpu = torch.cuda.is_available()
    width, depth, batch_size = sizes(is_tiny=is_tiny)
    batch_size *= num_parts
    model = LlamaForCausalLM(
        LlamaConfig(
            vocab_size=4096, hidden_size=width, intermediate_size=3 * width, num_hidden_layers=depth,
            num_attention_heads=8, num_key_value_heads=8, max_position_embeddings=256,
        )
    )  # fmt: skip
    rows = torch.randint(0, 4096, (512, 128), generator=torch.Generator().manual_seed(0)).tolist()
    dataset = [{"input_ids": row, "labels": row} for row in rows]
    with tempfile.TemporaryDirectory() as path:
        arguments = TrainingArguments(
            output_dir=path, max_steps=num_steps, per_device_train_batch_size=batch_size, use_cpu=not on_gpu,
            report_to="none", save_strategy="no", logging_strategy="no", disable_tqdm=True,
        )  # fmt: skip
        Trainer(model=model, args=arguments, train_dataset=dataset, callbacks=list(callbacks)).train()
    return model.num_parameters()


def gpu_memory() -> str:
    """Return the peak GPU memory since the previous call."""
    used = torch.cuda.max_memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    return f"{used / 1e9:.2f} GB of GPU memory"


def percentile(values: list[float], share: float) -> float:
    return sorted(values)[min(int(len(values) * share), len(values) - 1)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=60, help="steps that are measured")
    parser.add_argument("--wire_format", default="bf16")
    parser.add_argument("--divided", action="store_true", help="train a part of the script's device batch")
    parser.add_argument("--tiny", action="store_true", help="use a tiny model, only to check that the script runs")
    options = parser.parse_args()
    torch.set_num_threads(1)
    num_steps = WARM_UP_STEPS + options.steps + 1
    if torch.cuda.is_available():
        train(num_steps, alone := StepClock(), is_tiny=options.tiny)
        print(f"without:  mean {sum(alone.steps()) / len(alone.steps()) * 1e3:8.2f} ms   {gpu_memory()}")
    with tempfile.TemporaryDirectory() as path:
        directory = Path(path) / "run"
        flags = ["--wire-format", options.wire_format]
        if options.divided:
            flags += ["--recipe-learners", "1", "--recipe-batch-size", str(sizes(is_tiny=options.tiny)[2])]
        syncer, address = start_syncer(directory, *flags)
        try:
            timed = Timed(DiLoCoPlugin(syncer=address, learner_id=0, token_file=str(directory / "token")))
            time_hook(timed)
            if options.divided:
                time_division(timed)
            num_parts = NUM_PARTS if options.divided else 1
            num_parameters = train(num_steps, clock := StepClock(), timed, is_tiny=options.tiny, num_parts=num_parts)
            syncer.wait(timeout=60)
            merges = json.loads((directory / "status.json").read_text())["merges"]
        finally:
            syncer.kill()
            syncer.wait()
    steps = clock.steps()
    callback = timed.seconds[WARM_UP_STEPS : WARM_UP_STEPS + len(steps)]
    step = sum(steps) / len(steps)
    mean, worst = sum(callback) / len(callback), percentile(callback, 0.95)
    print(f"{num_parameters / 1e6:.1f} M parameters, {len(steps)} steps, {merges} merges")
    print(f"step:     mean {step * 1e3:8.2f} ms   95th percentile {percentile(steps, 0.95) * 1e3:8.2f} ms")
    longest = max(callback) * 1e3
    print(f"callback: mean {mean * 1e3:8.2f} ms   95th percentile {worst * 1e3:8.2f} ms   longest {longest:.2f} ms")
    if options.divided:
        division = statistics.mean(timed.division_seconds[WARM_UP_STEPS:])
        print(f"division: mean {division * 1e3:8.2f} ms   {division / step:.2%} of a step")
    print(f"share:    mean {mean / step:8.2%}      95th percentile {worst / step:8.2%}      (at most {MOST_SHARE:.0%})")
    if torch.cuda.is_available():
        print(gpu_memory())
    sys.exit(1 if max(mean, worst) / step > MOST_SHARE else 0)


if __name__ == "__main__":
    main()
