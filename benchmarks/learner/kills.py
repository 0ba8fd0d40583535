"""Measure merged throughput and recovery time of two learners when one is killed every 30 s.

    python benchmarks/learner/kills.py [--kills 4] [--peer-python VENV/bin/python]

With ``--peer-python`` (a Python with torchft, torch and Transformers), the same test is also run on two torchft
replicas. Both systems restart immediately, from a standby process that has already imported its libraries. The run uses
8 fragments and a sync interval of 24 steps, and each step sleeps to simulate the compute time of an accelerator. Each
system takes about 3 minutes.

A step is counted when a merge (hf-diloco) or a committed sync (torchft) includes it, even if it was trained before the
measurement. Traffic is measured as the size of the updates on the event tape for hf-diloco, and as all loopback traffic
for torchft. torchft-nightly 2026.10.26 requires opentelemetry-sdk==1.39.1.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import train_fixed_step
from train_fixed_step import NUM_FRAGMENTS, SYNC_EVERY

from hf_diloco.storage.tape import read_tape

SCRIPT = Path(train_fixed_step.__file__)
HEALTHY_SECONDS = 25.0
EVERY_SECONDS = 30.0
DEADLINE_SECONDS = 300.0


class Processes:
    """The processes of the system under test."""

    def __init__(self, directory: Path) -> None:
        self.directory, self._started = directory, []

    def start(self, name: str, command: list[Any], **environment: str) -> subprocess.Popen[bytes]:
        environment = {**os.environ, "OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", **environment}
        with (self.directory / f"{name}.txt").open("ab") as log:
            words = [*map(str, command)]
            self._started.append(
                subprocess.Popen(words, stdin=subprocess.PIPE, stdout=log, stderr=log, env=environment)
            )
        return self._started[-1]

    def log(self, learner_id: int) -> list[dict[str, Any]]:
        """Return the complete lines of a learner's log."""
        path = self.directory / f"{learner_id}.jsonl"
        text = path.read_text() if path.exists() else ""
        return [json.loads(line) for line in text.splitlines(keepends=True) if line.endswith("\n")]

    def end(self) -> None:
        running = [one for one in self._started if one.poll() is None]
        for process in [child for one in running for child in psutil.Process(one.pid).children(recursive=True)]:
            if process.is_running():
                process.kill()
        for one in running:
            one.kill()
            one.wait()


def start_hf_diloco(processes: Processes) -> Callable[[], None]:
    """Start `hf-diloco launch`, which restarts dead learners itself."""
    settings = ["--num-fragments", NUM_FRAGMENTS, "--sync-every", SYNC_EVERY]
    launch = [sys.executable, "-m", "hf_diloco.cli.main", "launch", "--num-learners", 2, "--restart", *settings]
    words = [SCRIPT, "hf-diloco", "--log", processes.directory / "%d.jsonl"]
    processes.start("launch", [*launch, "--run-dir", processes.directory / "run", *words])
    return lambda: None


def start_torchft(processes: Processes, python: Path) -> Callable[[], None]:
    """Start torchft and return a function that restarts its second replica."""
    lighthouse = [python.with_name("torchft_lighthouse"), "--min_replicas", 1, "--quorum_tick_ms", 100]
    processes.start("lighthouse", [*lighthouse, "--join_timeout_ms", 10000, "--bind", "127.0.0.1:29510"])

    def prepare(learner_id: int) -> subprocess.Popen[bytes]:
        place = {"TORCHFT_LIGHTHOUSE": "http://127.0.0.1:29510", "GLOO_SOCKET_IFNAME": "lo"}
        words = [python, SCRIPT, "torchft", "--standby", "--log", processes.directory / "%d.jsonl"]
        return processes.start(f"replica-{learner_id}", words, HF_DILOCO_LEARNER_ID=str(learner_id), **place)

    def restart() -> None:
        nonlocal standby
        standby.stdin.close()
        # Like the launcher, prepare the next standby after the first sync, so that it does not slow the recovery.
        num_lines, deadline = len(processes.log(1)), time.time() + EVERY_SECONDS * 2 / 3
        while time.time() < deadline and not any(line.get("committed") for line in processes.log(1)[num_lines:]):
            time.sleep(0.2)
        standby = prepare(1)

    for learner_id in (0, 1):
        prepare(learner_id).stdin.close()
    standby = prepare(1)
    return restart


def counted_by_tape(processes: Processes) -> Iterator[tuple[float, float, int]]:
    """Return the time, steps (averaged over fragments) and bytes of each merge."""
    began_at = 0.0
    for line in read_tape(processes.directory / "run" / "tape.jsonl"):
        if line["kind"] == "start":
            began_at = line["time"] - line["seconds"]
        elif line["kind"] == "round":
            steps = sum(who["steps"] for who in line["participants"]) / NUM_FRAGMENTS
            yield began_at + line["seconds"], steps, line["bytes_received"]


def counted_by_torchft(processes: Processes) -> Iterator[tuple[float, float, int]]:
    for learner_id in (0, 1):
        num_steps, synced_at = 0, [0] * NUM_FRAGMENTS
        for line in processes.log(learner_id):
            num_steps += "step" in line
            if "pid" in line or "healed" in line:
                synced_at = [num_steps] * NUM_FRAGMENTS
            elif "fragment" in line:
                if line["committed"]:
                    yield line["at"], (num_steps - synced_at[line["fragment"]]) / NUM_FRAGMENTS, 0
                synced_at[line["fragment"]] = num_steps


def loopback_bytes() -> int:
    return psutil.net_io_counters(pernic=True)["lo"].bytes_sent


def step_times(processes: Processes, learner_id: int, begin: float, end: float) -> list[float]:
    return [line["at"] for line in processes.log(learner_id) if "step" in line and begin <= line["at"] <= end]


def wait_for_exit(process: psutil.Process) -> None:
    with contextlib.suppress(psutil.NoSuchProcess):
        while process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1:
            time.sleep(0.005)


def measure(name: str, processes: Processes, restart: Callable[[], None], num_kills: int, counted: Callable) -> None:
    deadline = time.time() + DEADLINE_SECONDS
    while any(len(step_times(processes, who, 0, deadline)) < SYNC_EVERY for who in (0, 1)):
        if time.time() > deadline:
            sys.exit(f"{name} does not train; see {processes.directory}")
        time.sleep(0.2)
    began_at, on_loopback = time.time(), loopback_bytes()
    time.sleep(HEALTHY_SECONDS)
    on_loopback = loopback_bytes() - on_loopback
    killed_at = []
    for number in range(num_kills):
        victim = psutil.Process([line["pid"] for line in processes.log(1) if "pid" in line][-1])
        victim.kill()
        killed_at.append(time.time())
        wait_for_exit(victim)  # a supervisor learns of the death only when the memory has been released
        restart()
        time.sleep(killed_at[0] + (number + 1) * EVERY_SECONDS - time.time())
    end = time.time()
    peace = killed_at[0] - began_at
    trained = sum(len(step_times(processes, who, began_at, killed_at[0])) for who in (0, 1))
    merges = list(counted(processes))
    in_peace = [(steps, num_bytes) for at, steps, num_bytes in merges if began_at <= at <= killed_at[0]]
    sent = sum(num_bytes for _, num_bytes in in_peace) or on_loopback
    merged = sum(steps for at, steps, _ in merges if killed_at[0] <= at <= end) / (end - killed_at[0])
    alone = step_times(processes, 0, killed_at[0], end)
    longest = max(later - earlier for earlier, later in itertools.pairwise(alone))
    back = [min(step_times(processes, 1, at, end), default=end) - at for at in killed_at]
    # torchft trains on its initial weights until it has copied a peer's, and then discards those steps.
    healed_at = [line["at"] for line in processes.log(1) if "healed" in line]
    current_at = [min((one for one in healed_at if one > at), default=end) for at in killed_at]
    kept = [
        min(step_times(processes, 1, one, end), default=end) - at for at, one in zip(killed_at, current_at, strict=True)
    ]
    print(
        f"{name:9s}  in peace: {trained / peace:.2f} steps a second, "
        f"{sum(steps for steps, _ in in_peace) / trained:.2f} of them count, "
        f"{sent / trained / 1e6:.1f} MB sent for each\n"
        f"{'':9s}  with kills: {merged * peace / trained:.2f} of so many count ({merged:.2f} steps a second); "
        f"longest step of the other one {longest:.1f} s\n"
        f"{'':9s}  medians: the killed one steps again after {statistics.median(back):.2f} s, "
        f"and on the run's current model after {statistics.median(kept):.2f} s",
        flush=True,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=4)
    parser.add_argument("--peer-python", type=Path, help="has torchft: the same is done with it")
    options = parser.parse_args()
    systems: list[tuple[str, Callable, Callable]] = [("hf-diloco", start_hf_diloco, counted_by_tape)]
    if options.peer_python:
        systems.append(("torchft", lambda it: start_torchft(it, options.peer_python.absolute()), counted_by_torchft))
    for name, start, counted in systems:
        processes = Processes(Path(tempfile.mkdtemp(prefix=f"kills-{name}-")))
        try:
            measure(name, processes, start(processes), options.kills, counted)
        finally:
            processes.end()


if __name__ == "__main__":
    main()
