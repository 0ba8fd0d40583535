"""Measures how much sooner home machines finish one epoch of fine-tuning than one machine does, with real processes.

An unedited TRL script trains on PyTorch's reference manual, with `hf-diloco syncer` and `join`. The time runs from the
first call of `train()` until the syncer has written the model. Every host has the base model, and whole_job_virtual.py
describes the layouts. Each batch and each optimizer step is padded with sleep, because the hosts share this machine.
One machine trains without the padding, which is then added to its time. If it ends with a lower loss, it also trains on
parts of the data, to find the time that it needs for equal quality.

By default, all weights of a random Llama of 4 M parameters are trained, and the links are scaled down with it.
`--main-job` instead fine-tunes a Hub model with the LoRA recipe of TRL's sft.py, on links of 20 Mbit/s up and 100 down.
Exits with 1 if a healthy learner was disconnected, or if the speedup on equal data is below 0.75 per machine, or 0.6
until every `train()` has returned. Needs root, gcc and iproute2.

`--ddp` instead times two steps of DDP with bf16 gradients on the same links, and extrapolates them to the job.

    python benchmarks/network/whole_job.py NEW_DIRECTORY homes
    python benchmarks/network/whole_job.py NEW_DIRECTORY cloud --main-job
    python benchmarks/network/whole_job.py NEW_DIRECTORY cloud --ddp
"""

import argparse
import json
import math
import os
import random
import sys
import time
from collections import defaultdict
from functools import cache
from pathlib import Path

import torch
import transformers
from emulated_hosts import CLI, Hosts, emulated_hosts
from emulated_path import Link, far_address
from huggingface_hub import snapshot_download
from whole_job_layouts import DOWNLOAD_FACTOR, LAYOUTS, Layout, Outcome, Stay, planned_steps

from hf_diloco.storage.tape import read_tape

sys.path.append(str(Path(__file__).parents[1] / "quality"))

from runner.equal_quality import equivalent_share
from runner.source_stamp import package_files, source_stamp

SMALL_JOB = {
    "step_seconds": 1.0,
    "learning_rate": 3e-4,
    "example_tokens": 16,
    "batch_size": 1,
    "accumulation": 1,
    "lora_rank": 0,
}
MAIN_JOB = {
    "model": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "steps": 80,
    "step_seconds": 3.6,
    "learning_rate": 2e-4,
    "example_tokens": 24,
    "batch_size": 2,
    "accumulation": 2,
    "lora_rank": 32,
    "upload_mbit": 20.0,
}
_NUM_HELD_OUT = 64
_NUM_DDP_STEPS = 2
_SPARE_SECONDS = 1800


def save_small_model(path: Path) -> str:
    torch.manual_seed(0)
    sizes = {"hidden_size": 256, "intermediate_size": 1024, "num_hidden_layers": 4, "num_attention_heads": 4}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=259, **sizes)).bfloat16().save_pretrained(path)
    transformers.ByT5Tokenizer(extra_ids=0).save_pretrained(path)
    return str(path)


def write_data(options: argparse.Namespace) -> torch.Tensor:
    """Write the examples of one epoch, and return the held-out ones."""
    manual = Path(torch.__file__).with_name("_torch_docs.py").read_text("utf-8")
    paragraphs = dict.fromkeys(" ".join(part.split()) for part in manual.split("\n\n") if part[:1].isupper())
    tokens = transformers.AutoTokenizer.from_pretrained(options.model)("\n".join(paragraphs), verbose=False).input_ids
    rows = torch.tensor(tokens).unfold(0, options.example_tokens, options.example_tokens).tolist()
    step_size = options.batch_size * options.accumulation
    if len(rows) < options.steps * step_size + _NUM_HELD_OUT:
        raise SystemExit(f"The text is only enough for --steps {(len(rows) - _NUM_HELD_OUT) // step_size}.")
    random.Random(0).shuffle(rows)
    lines = [json.dumps({"input_ids": row}) for row in rows[: options.steps * step_size]]
    (options.directory / "train.jsonl").write_text("\n".join(lines))
    return torch.tensor(rows[-_NUM_HELD_OUT:])


def load(model: str | Path) -> transformers.PreTrainedModel:
    return transformers.AutoModelForCausalLM.from_pretrained(model, dtype=torch.float32)


@torch.no_grad()
def held_out_loss(path: str | Path, rows: torch.Tensor) -> float:
    model = load(path)
    return float(torch.stack([model(batch, labels=batch).loss for batch in rows.split(8)]).mean())


def links_of(layout: Layout, upload_mbit: float) -> list[Link | None]:
    """Return the link of each learner, and then that of the syncer."""
    download_mbit = upload_mbit * (1 if layout.is_syncer_at_home else DOWNLOAD_FACTOR)
    home = Link(mbps=download_mbit, upload_mbps=upload_mbit, round_trip_ms=40)
    return [None if layout.is_syncer_at_home else home, *[home] * (len(layout.starts) - 1), None]


class Job:
    """Runs the training script on one machine, and on the machines of a layout."""

    def __init__(self, hosts: Hosts, layout: Layout, options: argparse.Namespace) -> None:
        self._hosts = hosts
        self._layout = layout
        self._options = options
        self._syncer = len(layout.starts)  # its host
        self._processes: dict[str, int] = {}  # the host of each learner process, by its name
        self._patience_seconds = 5 * options.steps * options.step_seconds + _SPARE_SECONDS

    def _script(self, name: str, step_seconds: float) -> list[object]:
        path, options = Path(__file__).absolute().with_name("whole_job_train.py"), self._options
        recipe = ["--learning-rate", options.learning_rate, "--lora-rank", options.lora_rank]
        recipe += ["--batch-size", options.batch_size, "--accumulation", options.accumulation]
        return [path, options.model, name, "--step-seconds", step_seconds, *recipe]

    def _times(self, name: str) -> dict[str, list[float]]:
        path, times = self._hosts.directory / f"{name}.times", defaultdict(list)
        for event, seconds in map(str.split, path.read_text().splitlines() if path.exists() else ()):
            times[event].append(float(seconds))
        return times

    def _load_learner(self, host: int, name: str) -> None:
        join = [*CLI, "join", f"{far_address(self._syncer)}:29600", "--token-file", "run/token"]
        self._hosts.start(host, [*join, *self._script(name, self._options.step_seconds)])
        self._processes[name] = host

    def _wait_for_step(self, began_at: float, step: float) -> None:
        due_at = began_at + step * self._options.step_seconds
        self._hosts.wait_until(lambda: time.time() >= due_at, f"step {step}", self._patience_seconds)

    def _call_train(self, name: str) -> None:
        (self._hosts.directory / f"{name}.go").touch()

    def _written_at(self, directory: str) -> float:
        return max(path.stat().st_mtime for path in (self._hosts.directory / directory).glob("*.safetensors"))

    def train_alone(self, share: float) -> Path:
        """Train one machine on a share of the epoch, and return the directory of its model."""
        name = f"alone-{share:g}"
        self._call_train(name)
        self._hosts.start(0, [sys.executable, *self._script(name, 0), "--epochs", share])
        self._hosts.wait_until(self._hosts.have_finished, "one machine", self._patience_seconds)
        return self._hosts.directory / name

    def alone_seconds(self) -> float:
        """Return the seconds that one machine has needed for the whole epoch, with steps of the stated length."""
        times = self._times("alone-1")
        durations = [end - begin for begin, end in zip(times["begin"], times["end"], strict=True)]
        padding = sum(self._options.step_seconds - seconds for seconds in durations)
        return self._written_at("alone-1") - times["called"][0] + padding

    def time_ddp(self) -> list[float]:
        """Return the seconds of the first steps of DDP, with one rank on each learner's host."""
        options, num_ranks = self._options, len(self._layout.starts)
        script = [Path(__file__).absolute().with_name("whole_job_ddp.py"), options.model]
        script += ["--steps", _NUM_DDP_STEPS, "--step-seconds", options.step_seconds]
        group = {"MASTER_ADDR": far_address(0), "MASTER_PORT": 29500, "WORLD_SIZE": num_ranks}
        for rank in range(num_ranks):
            self._hosts.start(rank, [sys.executable, *script], RANK=rank, GLOO_SOCKET_IFNAME="far", **group)
        self._hosts.wait_until(self._hosts.have_finished, "DDP", self._patience_seconds)
        return json.loads((self._hosts.directory / "ddp.json").read_text())

    def train_together(self) -> None:
        hosts, layout = self._hosts, self._layout
        flags = ["--expected-learners", len(layout.starts)] if layout.waits_for_all else []
        hosts.start(self._syncer, [*CLI, "syncer", "--listen", "0.0.0.0:29600", "--run-dir", "run", *flags])
        hosts.wait_until((hosts.directory / "run/tape.jsonl").exists, "the syncer", _SPARE_SECONDS)
        for host in range(len(layout.starts)):
            self._load_learner(host, f"learner-{host}")
        hosts.wait_until(lambda: all(map(self._times, self._processes)), "the scripts", _SPARE_SECONDS)
        began_at = time.time()
        for name, start in zip(self._processes, layout.starts, strict=True):
            self._wait_for_step(began_at, start)
            self._call_train(name)
        if layout.preemption:
            at_share, notice_steps, away_steps = layout.preemption
            step, last = at_share * self._options.steps, len(layout.starts) - 1
            self._wait_for_step(began_at, step)
            hosts.kill(last, notice_steps * self._options.step_seconds)
            self._load_learner(last, "restarted")
            self._wait_for_step(began_at, step + notice_steps + away_steps)
            self._call_train("restarted")
        hosts.wait_until(hosts.have_finished, "the end of the run", self._patience_seconds)

    def outcome(self, alone_seconds: float, planned: float) -> Outcome:
        step_seconds = self._options.step_seconds
        began_at = min(self._times(name)["called"][0] for name in self._processes)
        stays = []
        for name, host in self._processes.items():
            times = self._times(name)
            steps = {event: [(at - began_at) / step_seconds for at in moments] for event, moments in times.items()}
            first, last = (steps["begin"][0], steps["end"][-1]) if "end" in steps else (None, None)
            stays.append(Stay(host, len(times["end"]), steps["called"][0], first, last, max(map(max, steps.values()))))
        written_at = (self._written_at("run/model") - began_at) / step_seconds
        return Outcome(alone_seconds / step_seconds, written_at, stays, planned)


def describe_ddp(durations: list[float], layout: Layout, step_seconds: float) -> str:
    num_steps = math.ceil(layout.num_steps / len(layout.starts))
    seconds = num_steps * min(durations)
    return (
        f"DDP: steps of {' and '.join(f'{one:.1f}' for one in durations)} s. Extrapolated from the fastest, its "
        f"{num_steps} steps take {seconds:.0f} s, which is {seconds / (layout.num_steps * step_seconds):.1f} times "
        "as long as one machine."
    )


def store(figures: dict[str, float], path: Path) -> None:
    source = source_stamp([*package_files(), *Path(__file__).parent.glob("whole_job*.py")])
    rounded = {name: round(value, 3) for name, value in figures.items()}
    path.write_text(json.dumps({"source": source, **rounded}, indent=1) + "\n")


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("directory", type=lambda text: Path(text).absolute())
    parser.add_argument("layout", choices=LAYOUTS)
    parser.add_argument("--main-job", action="store_true", help=f"change the defaults to {MAIN_JOB}")
    parser.add_argument("--ddp", action="store_true", help="time DDP instead")
    parser.add_argument("--model", help="a Hub model")
    parser.add_argument("--steps", type=int, help="that one machine needs")
    parser.add_argument("--step-seconds", type=float)
    parser.add_argument("--upload-steps", type=float, default=260, help="for the model in bf16")
    parser.add_argument("--upload-mbit", type=float, help="instead of --upload-steps")
    parser.add_argument("--results", type=Path, help="write the figures to this JSON file")
    parser.add_argument("--in-namespace", action="store_true", help=argparse.SUPPRESS)
    given = parser.parse_args()
    if given.directory.exists():
        parser.error(f"{given.directory} already exists. Name a new directory.")
    parser.set_defaults(**{"steps": LAYOUTS[given.layout].num_steps, **(MAIN_JOB if given.main_job else SMALL_JOB)})
    return parser.parse_args()


def main() -> None:
    options = parse_options()
    if not options.in_namespace:
        if options.model:
            snapshot_download(options.model, allow_patterns=["*.json", "*.txt", "*.safetensors"])
        command = ["unshare", "--net", sys.executable, *sys.argv, "--in-namespace"]
        os.execvpe("unshare", command, os.environ | {"HF_HUB_OFFLINE": "1"})
    transformers.logging.disable_progress_bar()
    directory, layout = options.directory, LAYOUTS[options.layout]._replace(num_steps=options.steps)
    directory.mkdir(parents=True)
    options.model = options.model or save_small_model(directory / "base")
    held_out = write_data(options)
    model_mbit = 16e-6 * load(options.model).num_parameters()
    upload_mbit = options.upload_mbit or model_mbit / (options.upload_steps * options.step_seconds)
    with emulated_hosts(links_of(layout, upload_mbit), directory) as hosts:
        job = Job(hosts, layout, options)
        if options.ddp:
            print(describe_ddp(job.time_ddp(), layout, options.step_seconds))
            return
        job.train_together()
        loss_alone = cache(lambda share: held_out_loss(job.train_alone(share), held_out))
        saved_loss = held_out_loss(directory / "run/model", held_out)
        share = equivalent_share(saved_loss, loss_alone)
    tape = read_tape(directory / "run/tape.jsonl")
    sizes = next(line for line in tape if line["kind"] == "layout")
    upload_steps = 16e-6 * sizes["num_parameters"] / upload_mbit / options.step_seconds
    planned = planned_steps(layout, upload_steps, sizes["num_parameters"], sizes["num_fragments"])
    outcome = job.outcome(job.alone_seconds(), planned)
    print(f"{options.layout}, upload of {upload_steps:.0f}, in steps of {options.step_seconds:g} s: {outcome}")
    leaves = [line for line in tape if line["kind"] == "leave"]
    num_disconnections = sum(not (line["for_good"] or line.get("preempted")) for line in leaves)
    print(f"disconnections of healthy learners: {num_disconnections}")
    base_loss = held_out_loss(options.model, held_out)
    print(f"held-out loss: base {base_loss:.3f}, one machine {loss_alone(1.0):.3f}, saved {saved_loss:.3f}")
    print(f"progress: {(base_loss - saved_loss) / (base_loss - loss_alone(1.0)):.2f} of one machine's")
    print(f"speedup at equal quality: {share * outcome.speedup:.2f}")
    if options.results:
        figures = {
            "step_seconds": options.step_seconds,
            "upload_seconds": upload_steps * options.step_seconds,
            "seconds": outcome.written_at * options.step_seconds,
            "seconds_alone": job.alone_seconds(),
            "base_loss": base_loss,
            "loss": saved_loss,
            "loss_alone": loss_alone(1.0),
            "share": share,
            "speedup": share * outcome.speedup,
        }
        store(figures, options.results)
    num_machines = len(layout.starts)
    is_fast = outcome.speedup >= 0.75 * num_machines and outcome.return_speedup >= 0.6 * num_machines
    sys.exit(not is_fast or num_disconnections > 0)


if __name__ == "__main__":
    main()
