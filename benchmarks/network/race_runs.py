"""Runs one system on two emulated machines for the race (see race.py), and evaluates its snapshots."""

from __future__ import annotations

import json
import statistics
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import race_train
import torch
from emulated_hosts import CLI, Hosts, emulated_hosts
from emulated_path import Link, far_address

PORT = 29500
MACHINES, SERVER = (0, 1), 2
SERVER_ADDRESS = f"{far_address(SERVER)}:{PORT}"
LINK = Link(100, 25)  # of each host, so that a round trip between any two takes 50 ms
_DEADLINE_SECONDS = 900.0


@dataclass(frozen=True)
class Entry:
    """What is run."""

    system: str
    settings: dict[str, Any]
    steps: int
    seed: int

    @property
    def label(self) -> str:
        return f"{self.system} --merge {self.settings['merge']}" if "merge" in self.settings else self.system


@dataclass(frozen=True)
class Result:
    """The measurements of one run."""

    entry: Entry
    curve: list[tuple[float, float]]  # seconds and held-out loss
    num_bytes: int  # across the link of machine 1 in both directions, including packet headers
    num_batches: int  # trained by both machines
    mean_learning_rate: float  # over those batches, to check that all systems follow the same schedule

    @property
    def seconds(self) -> float:
        return self.curve[-1][0]

    @property
    def final_loss(self) -> float:
        return self.curve[-1][1]


def _start_server(hosts: Hosts, entry: Entry, peer_python: Path | None) -> None:
    if entry.system == "hf-diloco":
        flags = [
            f"--{name.replace('_', '-')}={value}" for name, value in entry.settings.items() if name != "learning_rate"
        ]
        place = ["--listen", SERVER_ADDRESS, "--run-dir", "run"]
        hosts.start(SERVER, [*CLI, "syncer", *place, "--expected-learners", len(MACHINES), *flags])
        hosts.wait_until((hosts.directory / "run" / "status.json").exists, "the syncer", _DEADLINE_SECONDS)
    elif entry.system == "torchft":
        flags = ["--min_replicas", len(MACHINES), "--quorum_tick_ms", 100, f"--bind={SERVER_ADDRESS}"]
        hosts.start(SERVER, [peer_python.with_name("torchft_lighthouse"), *flags], TORCHFT_USE_OTEL="false")


def _start_machine(hosts: Hosts, machine: int, entry: Entry, peer_python: Path | None) -> None:
    script = [race_train.__file__, entry.system, json.dumps(entry.settings), "--machine", machine]
    script += ["--steps", entry.steps, "--seed", entry.seed]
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


@torch.no_grad()
def _evaluate(directory: Path) -> Iterator[tuple[float, float]]:
    """Yield the seconds since the first step and the held-out loss of each snapshot."""
    model, (_, held_out) = race_train.make_model(0), race_train.load_blocks()
    snapshots = sorted((float(path.stem), path) for path in directory.glob("*.snapshot"))
    for at, path in snapshots:
        torch.nn.utils.vector_to_parameters(torch.load(path), model.parameters())
        losses = [model(input_ids=batch, labels=batch).loss for batch in held_out.split(8)]
        yield round(at - snapshots[0][0], 2), round(float(torch.stack(losses).mean()), 4)


def run(entry: Entry, link: Link | None, peer_python: Path | None) -> Result:
    """Train with one system. Each machine is behind its own link, and so is the syncer or lighthouse."""
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        reports = [directory / f"rates-{machine}.json" for machine in MACHINES]
        with emulated_hosts([link] * 3, directory) as hosts:
            _start_server(hosts, entry, peer_python)
            for machine in MACHINES:
                _start_machine(hosts, machine, entry, peer_python)
            hosts.wait_until(lambda: all(path.exists() for path in reports), "the end", _DEADLINE_SECONDS)
            num_bytes = sum(hosts.traffic(1))
        rates = [rate for path in reports for rate in json.loads(path.read_text())]
        return Result(entry, list(_evaluate(directory)), num_bytes, len(rates), statistics.mean(rates))
