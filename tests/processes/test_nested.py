"""Tests for Trainers in child processes: stopping, failures, launchers and `main_process_first`."""

import os
import re
import signal
import sys
from types import SimpleNamespace

import pytest
from support.children import wait_until

from hf_diloco.integrations.autoattach import nested_launchers, turns
from hf_diloco.integrations.shared.setup import joined
from hf_diloco.processes.child import Child
from hf_diloco.processes.target import NUM_RANKS, RUNNER

pytestmark = [pytest.mark.conformance, pytest.mark.distributed]

PARENT = """
import pathlib, subprocess, sys, time
sys.exit(subprocess.run([sys.executable, "child.py"]).returncode or time.sleep(600))
"""
TRAINER = """
import os, pathlib, signal
from hf_diloco.processes import lifecycle
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
lifecycle.report(lifecycle.EventKind.TRAINING)
parent = os.getppid()
print("training", flush=True)
signal.sigwait([signal.SIGTERM])
print("saved below", "its parent" if os.getppid() == parent else "the guard")
"""
BLOCK = """
import time
from accelerate import PartialState

state = PartialState(cpu=True)
with state.main_process_first(), state.local_main_process_first():
    print("inside", flush=True)
    time.sleep(600)
"""


@pytest.fixture
def start(tmp_path):
    children = []

    def start(script, child="", **environment):
        (tmp_path / "train.py").write_text(script)
        (tmp_path / "child.py").write_text(child)
        command, log = [sys.executable, "-m", RUNNER, "train.py"], tmp_path / f"log-{len(children)}"
        environment = {**os.environ, "HF_DILOCO_TRANSPORT": "direct", **environment}  # starts no RPC process
        children.append(Child("It", command, log, environment, grace_seconds=600, working_directory=tmp_path))
        return children[-1]

    yield start
    for child in children:
        child.stop()
        child.stop_immediately()
        assert child.wait(60)


def printed(child, pattern):
    wait_until(lambda: re.search(pattern, child.log.read_text()), repr(pattern))


@pytest.mark.parametrize(("ending", "code"), [("", 0), ("raise OSError('disk full')", 1)])
def test_stop_is_forwarded_to_trainer_in_child_process(start, ending, code):
    learner = start(PARENT, TRAINER + ending)
    printed(learner, "training")
    learner.stop()
    assert learner.wait(60)
    assert "saved below its parent" in learner.log.read_text()
    assert learner.poll() == code


def test_trainer_saves_if_sigterm_kills_parent(start):
    learner = start(PARENT, TRAINER)
    printed(learner, "training")
    (parent,) = (one for one in learner.processes() if RUNNER in one.cmdline())
    parent.send_signal(signal.SIGTERM)
    assert learner.wait(60)
    assert "saved below the guard" in learner.log.read_text()


def test_stop_is_forwarded_to_child_that_is_still_loading(start):
    learner = start(PARENT, "import time; print('loading', flush=True); time.sleep(600)")
    printed(learner, "loading")
    learner.stop()
    assert learner.wait(60)


@pytest.mark.parametrize(
    ("failure", "code", "is_external"),
    [
        ("raise ValueError('cannot connect these layers')", 1, False),
        ("raise OSError('no such model') from ConnectionResetError()", 1, True),
        ("import os; lifecycle.report(lifecycle.EventKind.TRAINING); os.kill(os.getpid(), 9)", 137, True),
    ],
)
def test_failure_is_classified_by_type(start, failure, code, is_external):
    learner = start(PARENT, f"from hf_diloco.processes import lifecycle\n{failure}")
    assert learner.wait(60)
    assert learner.poll() == code
    assert learner.failure().is_external == is_external


@pytest.mark.long
def test_main_process_first_lock_is_released_on_kill(start, tmp_path):
    environment = {"HF_DILOCO_SYNCER": "localhost:1", "TMPDIR": str(tmp_path)}
    learners = [start(BLOCK, **environment) for _ in range(2)]
    for learner in learners:
        printed(learner, "inside|waiting for another learner")
    second, first = sorted(learners, key=lambda learner: "inside" in learner.log.read_text())
    assert "inside" not in second.log.read_text()
    first.processes()[0].kill()
    printed(second, "inside")


def test_main_process_first_lock_is_released_on_join(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_SYNCER", "localhost:1")
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with turns.turn():
        assert list(tmp_path.iterdir())
        joined.until_joined.close()
        assert not list(tmp_path.iterdir())


def test_nested_torchrun_starts_only_current_rank(start):
    torchrun = "from torch.distributed.run import main; main(['--nproc-per-node', '3', 'child.py'])"
    child = "import os; print('rank', *(os.environ[name] for name in ('RANK', 'WORLD_SIZE', 'MASTER_PORT')))"
    learner = start(torchrun, child, RANK="1", LOCAL_RANK="1", WORLD_SIZE="2", MASTER_PORT="7")
    assert learner.wait(300)
    assert [line for line in learner.log.read_text().splitlines() if line.startswith("rank")] == ["rank 1 2 7"]
    assert learner.poll() == 0


def test_torchrun_starts_one_process_if_one_rank_is_requested(monkeypatch):
    from torch.distributed.launcher.api import LaunchConfig

    monkeypatch.setenv(NUM_RANKS, "1")
    module = SimpleNamespace(launch_agent=lambda config, *_: config.nproc_per_node)
    nested_launchers._patch_torchrun(module)
    assert module.launch_agent(LaunchConfig(1, 1, nproc_per_node=4), "python", []) == 1
