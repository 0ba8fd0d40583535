"""Measure how much a syncer writes to its disk per step, and how long it takes to recover from a crash.

    python benchmarks/syncer/disk_writes.py [--against d3ee530b] [--layers 6]

Each layer has a Llama's shapes and 16.8 M parameters. The syncer is a real process with its protocol, journal, tape and
checkpoints. Two scripted learners in that process send random updates in lockstep, and report steps of 0.5 s without
waiting for them. In the second scenario, one of them reports a download that takes 60 steps for the model in bf16, so
that it lags. The interval is fixed at 24 steps, as it is after the early merges. Formats and checkpoints are automatic.

The bytes are those that Linux counts for the process in /proc/self/io, so TMPDIR must be on a disk. They cover one
whole cycle of a journal and the checkpoint that ends it. The syncer's timer for checkpoints follows the reported steps,
so that the result does not depend on the load of the machine. With the defaults, the journal is full before that timer.

The recovery is the longest possible one: the syncer exits without saving, and that last checkpoint is deleted. A new
process then loads the previous checkpoint and replays the whole journal, neither of which is in the page cache.
"""

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

import psutil
from baseline import environments
from scripted_learners import ScriptedLearners
from syncer_rate import NUM_FRAGMENTS, shapes_of
from torch import Tensor

from hf_diloco import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.membership import members
from hf_diloco.storage import saver
from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_tape
from hf_diloco.syncer.service import Syncer

# The merge rule does not change what is written, and this one takes the least time.
CONFIG = SyncerConfig(
    expected_learners=2, min_quorum=2, num_fragments=NUM_FRAGMENTS, sync_every=NUM_FRAGMENTS, merge="average"
)
LAGGING_DOWNLOAD_STEPS = 60
SCENARIOS = {"keeping up": "run", "one lagging": "run-lagging"}


def report_and_crash(**result: float) -> NoReturn:
    print(json.dumps(result), flush=True)
    os._exit(0)


class MeasuringLearners(ScriptedLearners):
    """Measures the syncer's writes from the end of one checkpoint to the end of the next."""

    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__(shapes_of(options), CONFIG.expected_learners, num_merges=10**6)
        self._options = options
        self._directory = RunDirectory(options.run_dir)
        self._rounding: ms.Rounding | None = None
        self._num_rounded = 0
        self._checkpoint_step = 0
        self._is_warm = False
        self._first: tuple[int, int] | None = None
        self._set_checkpoint_clock()
        # These learners wait for the syncer, which must not take them for idle on a slow disk.
        members.IDLE_SECONDS = 3600.0

    def _set_checkpoint_clock(self) -> None:
        """Count the time of checkpoints in steps, and request one when each fragment has been merged once."""
        saver.time = SimpleNamespace(monotonic=self._seconds)
        is_due = saver.Saver.is_due

        def is_due_by_steps(own: saver.Saver, now: float, **options: bool) -> bool:
            if self._step > NUM_FRAGMENTS and not self._is_warm:
                self._is_warm = True
                return True
            return is_due(own, self._seconds(), **options)

        saver.Saver.is_due = is_due_by_steps

    def _seconds(self) -> float:
        # The offset keeps the event loop from waking up for a time that has passed on its own clock.
        return 1e9 + self._step * self._options.step_seconds

    def receive(self, timeout_seconds: float) -> Any:
        # The learners pause during a checkpoint, so that a cycle has exact ends. The event loop must go on, because
        # the checkpoint may be waiting for it to commit a merge.
        for thread in threading.enumerate():
            if thread.name == "hf-diloco checkpoint":
                thread.join(timeout_seconds)
                return None
        step = max(checkpoints_by_step(self._directory.checkpoints), default=0)
        if step > self._checkpoint_step:
            self._checkpoint_step = step
            self._on_checkpoint(step, psutil.Process().io_counters().write_bytes)
        return super().receive(timeout_seconds)

    def _on_checkpoint(self, step: int, num_bytes: int) -> None:
        if self._first is None:
            self._first = step, num_bytes
            self._num_rounded = 0
            return
        first_step, first_bytes = self._first
        report_and_crash(
            num_parameters=self._layout.num_parameters,
            num_steps=step - first_step,
            num_bytes=num_bytes - first_bytes,
            num_rounded=self._num_rounded,
        )

    def _answer(self, learner_id: int, message: ms.Message) -> None:
        if isinstance(message, ms.Publication):
            self._rounding = message.rounding
            self._num_rounded += message.rounding is not None
        super()._answer(learner_id, message)

    def _emit(self, learner_id: int, message: ms.Message, payload: Tensor | None = None) -> None:
        if isinstance(message, ms.Progress):
            message = replace(message, step_seconds=self._options.step_seconds)
        if isinstance(message, ms.Applied) and learner_id == 1 and self._options.worker == "run-lagging":
            seconds_per_byte = LAGGING_DOWNLOAD_STEPS * self._options.step_seconds / (2 * self._layout.num_parameters)
            message = replace(message, rounding=self._rounding, stamp=ms.Stamp(time.monotonic(), 0, seconds_per_byte))
        super()._emit(learner_id, message, payload)


class ReturningLearners(ScriptedLearners):
    """Measures the time until a restarted syncer is ready for its learners, without that of the imports."""

    def __init__(self, options: argparse.Namespace) -> None:
        super().__init__(shapes_of(options), CONFIG.expected_learners, num_merges=0)
        self._began_at = time.monotonic()
        self._cpu_seconds = time.process_time()

    def receive(self, timeout_seconds: float) -> NoReturn:
        report_and_crash(seconds=time.monotonic() - self._began_at, cpu_seconds=time.process_time() - self._cpu_seconds)


def lose_last_checkpoint_and_cache(directory: RunDirectory) -> None:
    *_, last = checkpoints_by_step(directory.checkpoints).values()
    shutil.rmtree(last)
    for path in filter(Path.is_file, directory.path.rglob("*")):
        with path.open("rb") as file:
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def measure(worker: str, environment: dict[str, str]) -> SimpleNamespace:
    def run(worker: str, directory: RunDirectory) -> dict[str, float]:
        command = [sys.executable, __file__, *sys.argv[1:], "--worker", worker, "--run-dir", directory.path]
        return json.loads(subprocess.check_output(command, env=environment).splitlines()[-1])

    with tempfile.TemporaryDirectory() as path:
        directory = RunDirectory(path)
        writes = run(worker, directory)
        if not writes["num_bytes"]:
            sys.exit(f"Linux counts no writes to {path}. Set TMPDIR to a directory on a disk.")
        lose_last_checkpoint_and_cache(directory)
        recovery = run("recover", directory)
        (recovered,) = (line for line in read_tape(directory.tape) if line["kind"] == "recovered")
    return SimpleNamespace(**writes, **recovery, num_replayed=recovered["merges"], num_lost=recovered["merges_lost"])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--layers", type=int, default=6)
    parser.add_argument("--width", type=int, default=1024)
    parser.add_argument("--step-seconds", type=float, default=0.5)
    parser.add_argument("--against", metavar="COMMIT", help="also measure this commit")
    parser.add_argument("--worker", help=argparse.SUPPRESS)
    parser.add_argument("--run-dir", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker:
        learners = (ReturningLearners if options.worker == "recover" else MeasuringLearners)(options)
        Syncer(CONFIG, learners, RunDirectory(options.run_dir)).run()
        return
    with environments(options.against) as trees:
        for scenario, worker in SCENARIOS.items():
            rates = {}
            for name, environment in trees.items():
                found = measure(worker, environment)
                rates[name] = found.num_bytes / found.num_steps
                first = next(iter(rates))
                print(
                    f"{scenario}, {name}: {rates[name] / 1e6:.2f} MB per step, {rates[name] / rates[first]:.3f} times "
                    f"{first}; {found.num_parameters / 1e6:.1f} M parameters, {found.num_steps} steps per checkpoint, "
                    f"{found.num_rounded} lagging downloads; recovery of {found.num_replayed} merges with "
                    f"{found.num_lost} lost in {found.seconds:.1f} s, {found.cpu_seconds:.1f} s of CPU",
                    flush=True,
                )


if __name__ == "__main__":
    main()
