"""Tests that faults are injected into the right processes and reverted afterwards."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from support.children import wait_until
from support.stored_runs import contents, unpack

from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.tools.chaos.disk import DiskFaults
from hf_diloco.tools.chaos.faults import Fault
from hf_diloco.tools.chaos.injector import FaultInjector

pytestmark = pytest.mark.distributed

NAMED = "import ctypes, time; ctypes.CDLL(None).prctl(15, b'{}'); print('here', flush=True); time.sleep(600)"
NAMES = {None: ("syncer", "hfd-gateway", "hfd-door"), 0: ("learner", "hfd-courier"), 1: ("learner", "hfd-courier")}


@pytest.fixture
def running() -> Iterator[dict[int | None, list[psutil.Process]]]:
    """Start idle processes with the same names as the processes of a real run."""
    started = {
        who: [
            subprocess.Popen([sys.executable, "-c", NAMED.format(name)], stdout=subprocess.PIPE, text=True)
            for name in names
        ]
        for who, names in NAMES.items()
    }
    children = [process for processes in started.values() for process in processes]
    for process in children:
        assert process.stdout is not None
        assert process.stdout.readline() == "here\n"
    yield {who: [psutil.Process(process.pid) for process in processes] for who, processes in started.items()}
    for process in children:
        process.kill()
        process.communicate()


def killed(running: dict[int | None, list[psutil.Process]]) -> set[tuple[int | None, int]]:
    return {
        (who, number)
        for who, processes in running.items()
        for number, process in enumerate(processes)
        if process.status() == psutil.STATUS_ZOMBIE
    }


@pytest.mark.parametrize(
    ("kind", "target", "hit"),
    [
        ("kill", "learner", {(1, 0), (1, 1)}),
        ("kill", "rank", {(1, 0)}),
        ("kill", "courier", {(1, 1)}),
        ("kill", "gateway", {(None, 1)}),
        ("kill", "door", {(None, 2)}),
        ("kill", "syncer", {(None, 0)}),
        ("kill", "syncer+learner", {(None, 0), (1, 0), (1, 1)}),
        ("kill", "everything", {(None, 0), (None, 1), (None, 2), (0, 0), (0, 1), (1, 0), (1, 1)}),
        ("late", "learner", {(None, 0)}),
    ],
)
def test_injector_kills_only_the_target_process(
    running, tmp_path: Path, kind: str, target: str, hit: set[tuple[int | None, int]]
) -> None:
    logged: list[str] = []
    injector = FaultInjector([Fault(kind, target, 1, seconds=20)], lambda: running, tmp_path, logged.append)
    injector.poll()
    wait_until(lambda: killed(running) == hit, f"{kind}:{target} to hit {hit}")
    shown = {"courier": "rpc_client", "gateway": "rpc_server", "door": "listener"}.get(target, target)
    assert logged[0].startswith(f"Fault: {kind}:{shown}")
    network = tmp_path / "learner-1"
    assert kind != "late" or network.read_text() == "cut"
    injector.end()
    assert network.read_text() == ""


def test_shard_is_not_mistaken_for_coordinator(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "print(flush=True); input()", "--shard-dir"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shard:
        shard.stdout.readline()
        injector = FaultInjector([], lambda: {None: [psutil.Process(shard.pid)]}, tmp_path)
        assert injector.inject(Fault("kill", "syncer", 0)).hit == []
        assert [one.pid for one in injector.inject(Fault("kill", "shard", 0)).hit] == [shard.pid]


def test_process_resumes_after_all_pauses_end(running, tmp_path: Path) -> None:
    injector = FaultInjector([], lambda: running, tmp_path)
    learner, _ = (injector.inject(Fault("stop", target, 0, seconds=600)) for target in ("learner", "courier"))
    wait_until(lambda: [one.status() for one in running[0]] == [psutil.STATUS_STOPPED] * 2, "both to be stopped")
    injector.revert(learner)
    wait_until(lambda: running[0][0].status() != psutil.STATUS_STOPPED, "the learner to resume")
    assert running[0][1].status() == psutil.STATUS_STOPPED
    injector.end()
    wait_until(lambda: running[0][1].status() != psutil.STATUS_STOPPED, "its RPC client to resume")
    assert killed(running) == set()


def test_most_recent_network_fault_takes_effect(running, tmp_path: Path) -> None:
    injector = FaultInjector([], lambda: running, tmp_path)
    slow, cut = (injector.inject(Fault(kind, "learner", 0, seconds=600)) for kind in ("slow", "cut"))
    network = tmp_path / "learner-0"
    assert network.read_text() == "cut"
    injector.revert(cut)
    assert network.read_text() == "slow"
    injector.revert(slow)
    assert network.read_text() == ""


def test_disk_faults_limit_writes_and_corrupt_one_checkpoint(running, tmp_path: Path) -> None:
    directory, syncer = RunDirectory(unpack("2546aff", "interrupted", tmp_path)), running[None][0]
    injector = FaultInjector([], lambda: running, tmp_path, disk=DiskFaults(directory))
    limits, original = syncer.rlimit(psutil.RLIMIT_FSIZE), contents(directory.checkpoints)
    first, second = (injector.inject(Fault("disk_full", "syncer", 0)) for _ in range(2))
    injector.revert(first)
    assert syncer.rlimit(psutil.RLIMIT_FSIZE)[0] == directory.tape.stat().st_size
    injector.revert(second)
    assert syncer.rlimit(psutil.RLIMIT_FSIZE) == limits

    for _ in range(2):  # the second fault leaves the fallback checkpoint intact
        injector.inject(Fault("broken_checkpoint", "syncer", 0))
    wait_until(lambda: killed(running) == {(None, 0)}, "the syncer to be killed")
    changed = [path for path, content in contents(directory.checkpoints).items() if content != original[path]]
    assert [path.parent.name for path in changed] == ["step-00000042"]
