"""Tests that the last lines of `launch` and `join` name the cause when one of several ranks fails."""

import sys
from pathlib import Path

import pytest
from support.children import Process, wait_until

from hf_diloco.storage.run_directory import RunDirectory

pytestmark = [pytest.mark.distributed, pytest.mark.long]

CLI = [sys.executable, "-m", "hf_diloco.cli.main"]
SCRIPT = Path(__file__).with_name("failing.py")
CAUSES = {
    "raise": "Rank {rank} raised ValueError: bad batch at step 2",
    "kill": "Rank {rank} was killed by SIGKILL, possibly because the machine or the job ran out of memory.",
    "save": "no space is left on the disk of {disk}/optimizer.pt",
}


def assert_names_cause(command, fault, rank, directory, disk):
    command = [*CLI, *command, "--nproc-per-learner", 2, SCRIPT, fault, rank, disk]
    process = Process(command, directory / "terminal.log", directory=directory, forks=True)
    assert process.wait() == 1, process.tail()
    last_lines = "\n".join(process.tail().splitlines()[-4:])
    assert CAUSES[fault].format(rank=rank, disk=disk) in last_lines, process.tail()


@pytest.mark.parametrize(("fault", "rank"), [("raise", 1), ("kill", 0), ("save", 1)])
def test_launch_ends_with_the_cause(tmp_path, small_disk, fault, rank):
    assert_names_cause(["launch", "--num-learners", 1], fault, rank, tmp_path, small_disk.path)


@pytest.mark.parametrize(("fault", "rank"), [("raise", 0), ("kill", 1), ("save", 0)])
def test_join_ends_with_the_cause_although_its_log_is_lost(tmp_path, small_disk, request, fault, rank):
    run = RunDirectory(tmp_path / "run", create=True)
    command = [*CLI, "syncer", "--listen", "127.0.0.1:0", "--run-dir", run.path]
    request.addfinalizer(Process(command, tmp_path / "syncer.log", rpc_role="gateway").kill)
    address = wait_until(lambda: run.load_status().address, "the syncer")
    small_disk.fill()
    options = ["--token-file", run.token, "--learner-id", 0, "--state-dir", small_disk.path, "--max-restarts", 0]
    assert_names_cause(["join", address, *options], fault, rank, tmp_path, small_disk.path)
