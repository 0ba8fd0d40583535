"""Measures what killed and replaced machines cost in held-out loss, with real processes.

    python benchmarks/quality/replacements.py
    python benchmarks/quality/replacements.py --search 0.004 0.008 0.016    # trains one machine at each rate
    PYTHONPATH=OTHER_CHECKOUT/src python benchmarks/quality/replacements.py    # measures another release

Two learners run examples/pretrain_stream.py with the callback, `accelerate launch` and RPC. They pre-train a small
Llama on Python's standard library, in 4,096 BPE tokens. The job runs twice. In the second run, each learner is killed
three times, once together with the other, and is replaced by a process with an empty directory. The survivor pauses
while a replacement starts, so this measures no times. Exits with 1 if the kills raise the loss by more than 1 %.
"""

import argparse
import contextlib
import json
import os
import random
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path

import psutil
from tokenizers import ByteLevelBPETokenizer

import hf_diloco
from hf_diloco.processes import tree

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
sys.path.append(str(EXAMPLES))
from make_corpus import documents  # noqa: E402

# These learners are killed, at equal distances over the run.
KILLS = ((0,), (1,), (0, 1), (0,), (1,))
_NUM_FILES, _DOCUMENTS_PER_FILE, _NUM_HELD_OUT_FILES = 100, 100, 5
_PROGRAMS = Path(sys.executable).parent
_ENVIRONMENT = {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "TOKENIZERS_PARALLELISM": "false"}


def write_data(directory: Path) -> None:
    """Write the corpus and its tokenizer. The documents are shuffled, so that the order of the files matters little."""
    texts = random.Random(0).sample(list(documents(5)), _NUM_FILES * _DOCUMENTS_PER_FILE)
    for number in range(_NUM_FILES):
        path = directory / "corpus" / ("validation" if number < _NUM_HELD_OUT_FILES else "train") / f"{number:03}.jsonl"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text("".join(json.dumps({"text": text}) + "\n" for text in texts[number::_NUM_FILES]))
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(texts, vocab_size=4096, special_tokens=["<eos>"], show_progress=False)
    (directory / "tokenizer").mkdir()
    tokenizer.save(str(directory / "tokenizer" / "tokenizer.json"))
    config = {"tokenizer_class": "PreTrainedTokenizerFast", "eos_token": "<eos>"}
    (directory / "tokenizer" / "tokenizer_config.json").write_text(json.dumps(config))


def script_arguments(directory: Path, options: argparse.Namespace, lr: float) -> list[str]:
    values = {
        "dataset_name": directory / "corpus",
        "tokenizer_name": directory / "tokenizer",
        "block_size": 32,
        "hidden_size": 32,
        "max_eval_blocks": 512,
        "gradient_accumulation_steps": 2,
        "max_steps": options.steps,
        "learning_rate": lr,
        "seed": options.seed,
        "eval_strategy": "no",
        "save_strategy": "no",
        "disable_tqdm": True,
    }
    return [f"--{name}={value}" for name, value in values.items()]


def held_out_loss(machine: Path) -> float:
    """Return the loss that the script has measured after training, which in a run is that of the global model."""
    return json.loads(next(machine.rglob("eval_results.json")).read_text())["eval_loss"]


class Fleet:
    """A syncer and its learners. Each process has a new directory."""

    def __init__(
        self, directory: Path, arguments: list[str], batch_seconds: float, script: str = "replacements_train.py"
    ) -> None:
        self.syncer_cpu_seconds = 0.0  # These two leave out the syncer's RPC processes.
        self.syncer_peak_bytes = 0
        self._script = Path(__file__).resolve().parent / "scripts" / script
        self._directory = directory
        self._arguments = arguments
        self._batch_seconds = batch_seconds
        self._run_dir = directory / "syncer" / "run"
        self._processes: dict[Path, subprocess.Popen] = {}
        self._machines: dict[int, Path] = {}
        with socket.create_server(("127.0.0.1", 0)) as server:
            self._address = f"127.0.0.1:{server.getsockname()[1]}"

    def train(self, kills: Sequence[Sequence[int]], syncer_flags: Sequence[str] = ()) -> float:
        """Train to the end, and return the held-out loss."""
        try:
            flags = f"--listen {self._address} --run-dir run --expected-learners 2".split()
            self._start(self._run_dir.parent, [_PROGRAMS / "hf-diloco", "syncer", *flags, *syncer_flags], {})
            self._wait_until((self._run_dir / "token").exists)
            for turn, learner_ids in enumerate([(0, 1), *kills]):
                self._wait_until(lambda turn=turn: self._progress() >= turn / (len(kills) + 1))
                for learner_id in learner_ids:
                    self._replace(learner_id, self._directory / f"learner-{learner_id}.{turn}")
                self._wait_until(lambda: not any(self._directory.glob("*/starting")))
            self._wait_until(lambda: all(process.poll() == 0 for process in self._processes.values()))
        finally:
            for machine in list(self._processes):
                self._kill(machine)
        return held_out_loss(self._machines[0])

    def _replace(self, learner_id: int, machine: Path) -> None:
        if learner_id in self._machines:
            self._kill(self._machines[learner_id])
            print(f"  killed learner {learner_id} at {self._progress():.0%}", flush=True)
        self._machines[learner_id] = machine
        machine.mkdir()
        (machine / "starting").touch()
        variables = {
            "HF_DILOCO_SYNCER": self._address,
            "HF_DILOCO_TOKEN_FILE": str(self._run_dir / "token"),
            "HF_DILOCO_LEARNER_ID": str(learner_id),
            "HF_DILOCO_TRANSPORT": "rpc",
            "BATCH_SECONDS": str(self._batch_seconds),
        }
        launch = [_PROGRAMS / "accelerate", "launch", "--config_file", EXAMPLES / "configs" / "single_cpu.yaml"]
        self._start(machine, [*launch, self._script, *self._arguments], variables)

    def _start(self, machine: Path, command: list[str | Path], variables: dict[str, str]) -> None:
        machine.mkdir(parents=True, exist_ok=True)
        environment = os.environ | variables | {"HF_HOME": str(machine / "cache")}
        with (machine / "log").open("w") as log:
            self._processes[machine] = subprocess.Popen(command, cwd=machine, env=environment, stdout=log, stderr=log)

    def _kill(self, machine: Path) -> None:
        process = self._processes.pop(machine)
        if process.poll() is None:
            # Stopping all first keeps a learner from noticing the death of its launcher and leaving in good order.
            pids = {process.pid, *tree.descendants(process.pid)}
            tree.send(signal.SIGSTOP, pids)
            tree.send(signal.SIGKILL, pids)
            process.wait()

    def _progress(self) -> float:
        path = self._run_dir / "status.json"
        return (json.loads(path.read_text()).get("progress") or 0.0) if path.exists() else 0.0

    def _measure_syncer(self) -> None:
        with contextlib.suppress(psutil.NoSuchProcess):
            syncer = psutil.Process(self._processes[self._run_dir.parent].pid)
            times = syncer.cpu_times()
            self.syncer_cpu_seconds = times.user + times.system
            self.syncer_peak_bytes = max(self.syncer_peak_bytes, syncer.memory_info().rss)

    def _wait_until(self, is_done: Callable[[], bool]) -> None:
        while True:
            codes = {machine: process.poll() for machine, process in self._processes.items()}
            self._measure_syncer()
            if is_done():
                return
            for machine, code in codes.items():
                if code or None not in codes.values():
                    sys.exit(f"{machine.name} exited early with code {code}:\n{(machine / 'log').read_text()[-3000:]}")
            time.sleep(0.1)


def search(directory: Path, options: argparse.Namespace) -> None:
    import pretrain_stream

    for lr in options.search:
        output = directory / f"alone-{lr}"
        sys.argv[1:] = [*script_arguments(directory, options, lr), f"--output_dir={output}"]
        with contextlib.redirect_stdout(sys.stderr):
            pretrain_stream.main()
        print(f"one machine at {lr}: loss {held_out_loss(output):.4f}", flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=480)
    parser.add_argument("--lr", type=float, default=0.008, help="the default is the best for one machine")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--batch-seconds", type=float, default=0.2, help="added to each batch, so that merges keep up")
    parser.add_argument("--search", type=float, nargs="+", metavar="RATE")
    parser.add_argument("--keep", type=Path, help="a new directory in which to keep the runs and their logs")
    options = parser.parse_args()
    os.environ.update(_ENVIRONMENT)
    if paths := os.environ.get("PYTHONPATH"):
        os.environ["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, paths.split(os.pathsep)))
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(options.keep or scratch).resolve()
        write_data(directory)
        if options.search:
            search(directory, options)
            return 0
        arguments = script_arguments(directory, options, options.lr)
        calm = Fleet(directory / "calm", arguments, options.batch_seconds).train(())
        print(f"{hf_diloco.__version__} without kills: loss {calm:.4f}", flush=True)
        killed = Fleet(directory / "killed", arguments, options.batch_seconds).train(KILLS)
        print(f"{hf_diloco.__version__} with kills: loss {killed:.4f} ({100 * (killed / calm - 1):+.2f} %)")
    return 0 if killed <= 1.01 * calm else 1


if __name__ == "__main__":
    sys.exit(main())
