"""Runs one system on two emulated machines for the race (see race.py), and evaluates its snapshots."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil
import race_train
import torch
from emulated_path import NEAR, Link, emulated_path, far_address

PORT = 29500
PREEMPTED_AT_SECONDS = DOWN_SECONDS = 10.0
_DEADLINE_SECONDS = 900.0
_CLI = (sys.executable, "-m", "hf_diloco.cli.main")


@dataclass(frozen=True)
class Scenario:
    """The path between the machines. With faults, machine 0 runs at half speed and machine 1 is preempted once."""

    link: Link | None
    has_faults: bool = False


SCENARIOS = {
    "fast": Scenario(None),
    "slow": Scenario(Link(100, 50)),
    "faults": Scenario(Link(100, 50), has_faults=True),
}


@dataclass(frozen=True)
class Entry:
    """What is run."""

    system: str
    settings: dict[str, Any]
    scenario: str
    steps: int
    seed: int


class Machines:
    """Starts and kills the processes of one run. Machine 0 also hosts the syncer, lighthouse or rendezvous."""

    def __init__(self, entry: Entry, directory: Path, namespace: str, peer_python: Path | None) -> None:
        self._entry, self._directory, self._namespace, self._peer_python = entry, directory, namespace, peer_python
        self._running: dict[int | str, psutil.Popen] = {}

    def start_server(self) -> None:
        if self._entry.system == "hf-diloco":
            flags = [f"--{name.replace('_', '-')}={value}" for name, value in self._entry.settings.items()]
            place = ["--listen", f"{NEAR}:{PORT}", "--run-dir", "run"]
            self._start("server", [*_CLI, "syncer", *place, "--expected-learners", 2, *flags])
            while not (self._directory / "run" / "status.json").exists() and not self.has_exited("server"):
                time.sleep(0.1)
        elif self._entry.system == "torchft":
            flags = ["--min_replicas", 1, "--quorum_tick_ms", 100, "--join_timeout_ms", 10000]
            self._start("server", [self._peer_python.with_name("torchft_lighthouse"), *flags, f"--bind={NEAR}:{PORT}"])

    def start(self, machine: int) -> None:
        entry = self._entry
        script = [race_train.__file__, entry.system, json.dumps(entry.settings), "--machine", machine]
        script += ["--steps", entry.steps, "--seed", entry.seed]
        script += ["--slow"] if machine == 0 and SCENARIOS[entry.scenario].has_faults else []
        variables: dict[str, object] = {"GLOO_SOCKET_IFNAME": ("near0", "far")[machine]}
        if entry.system == "hf-diloco":
            command = [*_CLI, "join", f"{NEAR}:{PORT}", "--token-file", "run/token", "--learner-id", machine]
            command += ["--max-restarts", 0]  # a standby process would import torch on the two cores that train
        elif entry.system == "torchft":
            command = [self._peer_python]
            variables |= {"TORCHFT_LIGHTHOUSE": f"http://{NEAR}:{PORT}"}
        else:
            command = [sys.executable]
            variables |= {"MASTER_ADDR": NEAR, "MASTER_PORT": PORT, "WORLD_SIZE": 2, "RANK": machine}
            variables |= {"LOCAL_RANK": 0, "LOCAL_WORLD_SIZE": 1}
        enter = ["ip", "netns", "exec", self._namespace] if machine else []
        # torchft announces the host name, so that name has to be the machine's address.
        enter += ["unshare", "--uts", "sh", "-c", 'hostname "$0" && exec "$@"', (NEAR, far_address(0))[machine]]
        self._start(machine, [*enter, *command, *script], **variables)

    def _start(self, name: int | str, command: list[Any], **variables: object) -> None:
        environment = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
        environment |= {name: str(value) for name, value in variables.items()}
        environment |= {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1", "TORCHFT_USE_OTEL": "false"}
        with (self._directory / f"{name}.log").open("a") as log:
            self._running[name] = psutil.Popen(
                [*map(str, command)], cwd=self._directory, env=environment, stdout=log, stderr=log
            )

    def has_exited(self, name: int | str) -> bool:
        return name in self._running and self._running[name].poll() is not None

    def kill(self, name: int | str) -> None:
        root = self._running.pop(name)
        for process in [root, *root.children(recursive=True)] if root.poll() is None else []:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        root.wait()

    def close(self) -> None:
        for name in list(self._running):
            self.kill(name)


def _wait_for_end(machines: Machines, directory: Path, has_faults: bool) -> None:
    """Wait until machine 0 has the final model, and preempt machine 1 on the way if the scenario has faults."""

    def wait(name: str, seconds: float) -> bool:
        """Return whether a file appears in time."""
        nonlocal may_restart
        deadline = time.monotonic() + seconds
        while not any(directory.glob(name)):
            if time.monotonic() > deadline:
                return False
            if machines.has_exited(0) and not any(directory.glob(name)):
                if not may_restart:
                    raise SystemExit(f"Machine 0 failed:\n{(directory / '0.log').read_text()[-3000:]}")
                may_restart = False
                machines.start(0)  # a synchronous system fails with its peer, and resumes from its checkpoint
            time.sleep(0.1)
        return True

    may_restart = False
    wait("*.snapshot", _DEADLINE_SECONDS)
    if has_faults and not wait("finished-0", PREEMPTED_AT_SECONDS):
        machines.kill(1)
        may_restart = True
        if not wait("finished-0", DOWN_SECONDS):
            machines.start(1)
    if not wait("finished-0", _DEADLINE_SECONDS):
        raise SystemExit(f"The run did not finish within {_DEADLINE_SECONDS:.0f} s.")


@torch.no_grad()
def _evaluate(directory: Path) -> Iterator[tuple[float, float]]:
    """Yield the seconds since the first step and the held-out loss of each snapshot."""
    model, (_, held_out) = race_train.make_model(0), race_train.load_blocks()
    snapshots = sorted((float(path.stem), path) for path in directory.glob("*.snapshot"))
    for at, path in snapshots:
        torch.nn.utils.vector_to_parameters(torch.load(path), model.parameters())
        losses = [model(input_ids=batch, labels=batch).loss for batch in held_out.split(8)]
        yield round(at - snapshots[0][0], 2), round(float(torch.stack(losses).mean()), 4)


def run(entry: Entry, peer_python: Path | None) -> tuple[list[tuple[float, float]], int]:
    """Return the curve of held-out loss over seconds, and the bytes that crossed the path in both directions."""
    scenario = SCENARIOS[entry.scenario]
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        with (
            emulated_path(scenario.link, directory) as namespace,
            contextlib.closing(Machines(entry, directory, namespace, peer_python)) as machines,
        ):
            machines.start_server()
            machines.start(0)
            machines.start(1)
            _wait_for_end(machines, directory, scenario.has_faults)
            counters = psutil.net_io_counters(pernic=True, nowrap=False)["near0"]
        return list(_evaluate(directory)), counters.bytes_sent + counters.bytes_recv
