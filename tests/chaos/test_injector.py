"""Who is hit, and that all is undone."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from children import wait_until
from stored_runs import contents, unpack

from hf_diloco.chaos.disk import DiskFaults
from hf_diloco.chaos.faults import Fault
from hf_diloco.chaos.injector import Storm
from hf_diloco.syncer.disk.run_directory import RunDirectory

pytestmark = pytest.mark.distributed

NAMED = "import ctypes, time; ctypes.CDLL(None).prctl(15, b'{}'); print('here', flush=True); time.sleep(600)"
NAMES = {None: ("syncer", "hfd-gateway", "hfd-door"), 0: ("learner", "hfd-courier"), 1: ("learner", "hfd-courier")}


@pytest.fixture
def everybody() -> Iterator[dict[int | None, list[psutil.Process]]]:
    """Processes with the names of those of a run."""
    started = {
        who: [
            subprocess.Popen([sys.executable, "-c", NAMED.format(name)], stdout=subprocess.PIPE, text=True)
            for name in names
        ]
        for who, names in NAMES.items()
    }
    everyone = [process for processes in started.values() for process in processes]
    for process in everyone:
        assert process.stdout is not None
        assert process.stdout.readline() == "here\n"
    yield {who: [psutil.Process(process.pid) for process in processes] for who, processes in started.items()}
    for process in everyone:
        process.kill()
        process.communicate()


def killed(everybody: dict[int | None, list[psutil.Process]]) -> set[tuple[int | None, int]]:
    return {
        (who, number)
        for who, processes in everybody.items()
        for number, process in enumerate(processes)
        if process.status() == psutil.STATUS_ZOMBIE
    }


@pytest.mark.parametrize(
    ("kind", "victim", "hit"),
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
def test_who_is_killed(everybody, tmp_path: Path, kind: str, victim: str, hit: set[tuple[int | None, int]]) -> None:
    said: list[str] = []
    storm = Storm([Fault(kind, victim, 1, seconds=20)], lambda: everybody, tmp_path, said.append)
    storm.look()
    wait_until(lambda: killed(everybody) == hit, f"{kind}:{victim} to hit {hit}")
    assert said[0].startswith(f"Fault: {kind}:{victim}")
    network = tmp_path / "learner-1"
    assert kind != "late" or network.read_text() == "cut"
    storm.end()
    assert network.read_text() == ""


def test_a_shard_is_not_mistaken_for_a_coordinator_that_is_down(tmp_path: Path) -> None:
    command = [sys.executable, "-c", "print(flush=True); input()", "--shard-dir"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as shard:
        shard.stdout.readline()
        storm = Storm([], lambda: {None: [psutil.Process(shard.pid)]}, tmp_path)
        assert storm.do(Fault("kill", "syncer", 0)).hit == []
        assert [one.pid for one in storm.do(Fault("kill", "shard", 0)).hit] == [shard.pid]


def test_who_is_stopped_twice_goes_on_after_the_second(everybody, tmp_path: Path) -> None:
    storm = Storm([], lambda: everybody, tmp_path)
    learner, _ = (storm.do(Fault("stop", victim, 0, seconds=600)) for victim in ("learner", "courier"))
    wait_until(lambda: [one.status() for one in everybody[0]] == [psutil.STATUS_STOPPED] * 2, "both to be stopped")
    storm.undo(learner)
    wait_until(lambda: everybody[0][0].status() != psutil.STATUS_STOPPED, "the learner to go on")
    assert everybody[0][1].status() == psutil.STATUS_STOPPED
    storm.end()
    wait_until(lambda: everybody[0][1].status() != psutil.STATUS_STOPPED, "its courier to go on")
    assert killed(everybody) == set()


def test_the_last_weather_is_that_of_the_network(everybody, tmp_path: Path) -> None:
    storm = Storm([], lambda: everybody, tmp_path)
    slow, cut = (storm.do(Fault(kind, "learner", 0, seconds=600)) for kind in ("slow", "cut"))
    network = tmp_path / "learner-0"
    assert network.read_text() == "cut"
    storm.undo(cut)
    assert network.read_text() == "slow"
    storm.undo(slow)
    assert network.read_text() == ""


def test_disk_faults(everybody, tmp_path: Path) -> None:
    directory, syncer = RunDirectory(unpack("2546aff", "interrupted", tmp_path)), everybody[None][0]
    storm = Storm([], lambda: everybody, tmp_path, disk=DiskFaults(directory))
    limits, original = syncer.rlimit(psutil.RLIMIT_FSIZE), contents(directory.checkpoints)
    first, second = (storm.do(Fault("disk_full", "syncer", 0)) for _ in range(2))
    storm.undo(first)
    assert syncer.rlimit(psutil.RLIMIT_FSIZE)[0] == directory.tape.stat().st_size
    storm.undo(second)
    assert syncer.rlimit(psutil.RLIMIT_FSIZE) == limits

    for _ in range(2):  # the second fault spares the fallback
        storm.do(Fault("broken_checkpoint", "syncer", 0))
    wait_until(lambda: killed(everybody) == {(None, 0)}, "the syncer to be killed")
    changed = [path for path, content in contents(directory.checkpoints).items() if content != original[path]]
    assert [path.parent.name for path in changed] == ["step-00000042"]
