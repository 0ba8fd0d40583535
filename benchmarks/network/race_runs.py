"""Runs one system for the race (see race.py)."""

from __future__ import annotations

import json
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import race_train
from emulated_hosts import CLI, Hosts, emulated_hosts
from emulated_path import Link, far_address

PORT = 29500
MACHINES, SERVER = (0, 1), 2
SERVER_ADDRESS = f"{far_address(SERVER)}:{PORT}"
LINK = Link(100, 25)  # of each host, so that a round trip between any two takes 50 ms
ALONE = "One machine"
BATCH_SECONDS = 0.15
TUNING_SEED = 0
_DEADLINE_SECONDS = 900.0


@dataclass(frozen=True)
class Entry:
    """What is run."""

    system: str
    settings: dict[str, Any]
    steps: int
    seed: int

    @property
    def is_timed(self) -> bool:
        """Whether the links are limited and the batches padded. A synchronous system's loss depends on neither."""
        return self.seed != TUNING_SEED


@dataclass(frozen=True)
class Result:
    """The measurements of one run."""

    entry: Entry
    loss: float
    seconds: float
    num_batches: int  # trained by both machines
    start_seconds: float = 0.0  # the part of `seconds` before the first batch
    num_bytes: int = 0  # across the link of machine 1 in both directions, including packet headers


def _start_server(hosts: Hosts, entry: Entry, peer_python: Path | None) -> None:
    if entry.system == "hf-diloco":
        place = ["--listen", SERVER_ADDRESS, "--run-dir", "run"]
        hosts.start(SERVER, [*CLI, "syncer", *place, "--expected-learners", len(MACHINES)])
        hosts.wait_until((hosts.directory / "run" / "status.json").exists, "the syncer", _DEADLINE_SECONDS)
    elif entry.system == "torchft":
        flags = ["--min_replicas", len(MACHINES), "--quorum_tick_ms", 100, f"--bind={SERVER_ADDRESS}"]
        hosts.start(SERVER, [peer_python.with_name("torchft_lighthouse"), *flags], TORCHFT_USE_OTEL="false")


def _start_machine(hosts: Hosts, machine: int, entry: Entry, peer_python: Path | None) -> None:
    script = [race_train.__file__, entry.system, json.dumps(entry.settings), "--machine", machine]
    script += ["--steps", entry.steps, "--seed", entry.seed, "--batch-seconds", BATCH_SECONDS if entry.is_timed else 0]
    variables: dict[str, object] = {"GLOO_SOCKET_IFNAME": "far"}
    if entry.system == "hf-diloco":
        command = [*CLI, "join", SERVER_ADDRESS, "--token-file", "run/token", "--learner-id", machine]
        command += ["--max-restarts", 0]  # a standby process would import torch on the two cores that train
    elif entry.system == "torchft":
        command = [peer_python]
        variables |= {"TORCHFT_LIGHTHOUSE": f"http://{SERVER_ADDRESS}", "TORCHFT_USE_OTEL": "false"}
    else:
        command = [sys.executable]
        variables |= {"MASTER_ADDR": far_address(0), "MASTER_PORT": PORT, "WORLD_SIZE": 2, "RANK": machine}
        variables |= {"LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1}
    hosts.start(machine, [*command, *script], **variables)


def _run_alone(entry: Entry) -> Result:
    """Train without padding, and count only the time of the padded batches, which is in that machine's favor."""
    machine = race_train.Machine(entry.seed, entry.settings["learning_rate"])
    race_train.train_alone(machine, entry.steps)
    num_batches = entry.steps * len(MACHINES)
    return Result(entry, machine.held_out_loss(), num_batches * BATCH_SECONDS, num_batches)


def run(entry: Entry, peer_python: Path | None) -> Result:
    """Train with one system. Each machine is behind its own link, and so is the syncer or lighthouse."""
    if entry.system == ALONE:
        return _run_alone(entry)
    link = LINK if entry.is_timed else None
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        reports = [directory / f"report-{machine}.json" for machine in MACHINES]
        with emulated_hosts([link] * 3, directory) as hosts:
            _start_server(hosts, entry, peer_python)
            for machine in MACHINES:
                _start_machine(hosts, machine, entry, peer_python)
            hosts.wait_until(lambda: all(path.exists() for path in reports), "the end", _DEADLINE_SECONDS)
            num_bytes = sum(hosts.traffic(1))
        first, second = (json.loads(path.read_text()) for path in reports)
        first["num_batches"] += second["num_batches"]
        return Result(entry, **first, num_bytes=num_bytes)
