"""Runs a Windows learner under Wine, which uses the network stack and the file system of Linux."""

import contextlib
import sys
from pathlib import Path

import pytest
import torch
import wine
from links.recorder import Recorder
from safetensors.torch import load_file
from support.children import Process, wait_until

from hf_diloco.config import split_address
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_tape

pytestmark = [pytest.mark.long, pytest.mark.timeout(3600)]

SECONDS = 1200  # the first import compiles PyTorch and Transformers
CLI = ["-m", "hf_diloco.cli.main"]
TRAIN = Path(__file__).with_name("train_portable.py")


@pytest.fixture(scope="module", autouse=True)
def installed():
    wine.install()


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:

        def start(name, command, environment=None):
            process = Process(command, tmp_path / f"{name}.log", environment, directory=tmp_path)
            stack.callback(process.kill)
            return process

        start("wineserver", ["wineserver", "--foreground", "--persistent"], wine.ENVIRONMENT)
        yield start
        wine.stop()


@pytest.mark.parametrize(
    ("arguments", "code", "text"),
    [
        ("--help", 0, "launch"),
        ("plan 1B --num-learners 2 --step-seconds 10 --bandwidth-mbps 200", 0, "hf-diloco syncer"),
        ("launch --num-learners 2 train.py", 1, "`hf-diloco launch` runs on Linux only; this is win32"),
    ],
)
def test_command_works_or_says_that_it_needs_linux(start, arguments, code, text):
    command = start("command", [*wine.PYTHON, *CLI, *arguments.split()], wine.ENVIRONMENT)
    assert command.wait(SECONDS) == code, command.tail()
    wait_until(lambda: text in command.tail(20_000), text)


@pytest.mark.parametrize(("kind", "query"), [("trainer", "status"), ("loop", "doctor")])
def test_learner_trains_beside_linux_and_reconnects(start, tmp_path, kind, query):
    run = RunDirectory(tmp_path / "run")
    flags = [
        "--listen",
        "127.0.0.1:0",
        "--run-dir",
        "run",
        "--expected-learners",
        "2",
        "--num-fragments",
        "2",
        "--sync-every",
        "6",
    ]
    syncer = start("syncer", [sys.executable, *CLI, "syncer", *flags, "--start-timeout-seconds", SECONDS])
    wait_until(lambda: run.load_status().address, "the syncer", SECONDS)
    address = run.load_status().address
    proxy = Recorder("127.0.0.1", split_address(address), b"")
    shared = {"HF_DILOCO_TOKEN_FILE": "run/token", "HF_DILOCO_KERNELS": "always"}
    near = shared | {"HF_DILOCO_SYNCER": address, "HF_DILOCO_LEARNER_ID": "0"}
    far = shared | {"HF_DILOCO_SYNCER": f"127.0.0.1:{proxy.port}", "HF_DILOCO_LEARNER_ID": "1"} | wine.ENVIRONMENT
    linux = start("linux", [sys.executable, TRAIN, kind, "linux"], near)
    windows = start("windows", [*wine.PYTHON, f"Z:{TRAIN}", kind, "windows"], far)

    def tokens_merged():
        assert not windows.poll(), windows.tail()
        return sum(row.tokens_merged for row in run.load_status().learners if row.learner_id == 1)

    def num_joins():
        return sum(line["kind"] == "join" and line["learner_id"] == 1 for line in read_tape(run.tape))

    try:
        wait_until(tokens_merged, "a merge of the Windows learner", SECONDS)
        command = start(query, [*wine.PYTHON, *CLI, query, address], far)
        assert command.wait(SECONDS) == 0, command.tail()
        merged_before, joins_before = tokens_merged(), num_joins()
        proxy.cut()
        wait_until(lambda: num_joins() > joins_before, "the new connection")
        (tmp_path / "go").touch()
        for process in (windows, linux, syncer):
            assert process.wait(SECONDS) == 0, process.tail()
    finally:
        proxy.cut()
        proxy.close()
    assert tokens_merged() > merged_before
    assert not any(row.tokens_lost for row in run.load_status().learners)
    exported = load_file(run.model / "model.safetensors")
    for name in ("windows", "linux"):
        torch.testing.assert_close(load_file(tmp_path / name / "model.safetensors"), exported, rtol=0, atol=0)
