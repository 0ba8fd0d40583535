"""Tests for running `hf-diloco join` against a real syncer."""

import re
import shlex
import shutil
import signal
import socket
import sys

import pytest
from launches import TRAIN
from support.children import Process, wait_until

from hf_diloco.storage.run_directory import RunDirectory

CLI = [sys.executable, "-m", "hf_diloco.cli.main"]
RESUMABLE = TRAIN.with_name("resumable.py")
# This script is killed on its first start, and then waits for the file `exit`.
STAND_IN = """
import os, pathlib, sys, time
learner_id = os.environ["HF_DILOCO_LEARNER_ID"]
if not os.path.exists(f"started-{learner_id}"):
    pathlib.Path(f"started-{learner_id}").touch()
    os.kill(os.getpid(), 9)
print(f"running as {learner_id} with {sys.argv[1:]}")
while not os.path.exists("exit"):
    time.sleep(0.05)
"""
REFUSED = """
import sys
from hf_diloco.errors import LearnerRefusedError
error = LearnerRefusedError("another model")
error.is_final = sys.argv[1] == "final"
raise error
"""


@pytest.fixture
def start(tmp_path):
    started = []

    def start(*words, forks=False):
        log, rpc_role = tmp_path / f"{len(started)}.log", "gateway" if words[0] == "syncer" else None
        started.append(Process([*CLI, *words], log, directory=tmp_path, forks=forks, rpc_role=rpc_role))
        return started[-1]

    yield start
    for process in started:
        process.kill()


def printed(process, pattern):
    wait_until(lambda: re.search(pattern, process.log.read_text()) or not process.running(), pattern)
    match = re.search(pattern, process.log.read_text())
    assert match, process.tail()
    return match[1]


def start_syncer(start, *options):
    """Start a syncer, and return its process and the arguments of the `hf-diloco join` command that it prints."""
    syncer = start("syncer", "--listen", "127.0.0.1:0", "--run-dir", "my run", "--num-fragments", 4, *options)
    return syncer, shlex.split(printed(syncer, r"hf-diloco (join .*) train\.py"))


@pytest.mark.distributed
@pytest.mark.long
def test_learner_ids_are_unique_and_survive_restarts(start, tmp_path):
    (tmp_path / "stand_in.py").write_text(STAND_IN)
    _, join = start_syncer(start)
    command = [*join, "--stopped-exit-code=75", "--no-attach", "-m", "stand_in", "--learner-id", "a {learner_id}"]
    running = r"running as (\d) with \['--learner-id', 'a \1'\]"
    learners = {printed(learner, running): learner for learner in [start(*command, forks=True) for _ in range(3)]}
    assert sorted(learners) == ["0", "1", "2"]
    assert all(f"Learner {number} is restarting." in learner.tail() for number, learner in learners.items())
    learners["1"].signal(signal.SIGTERM)
    assert learners["1"].wait() == 75
    assert shlex.split(printed(learners["1"], "To rejoin the run: hf-diloco (.*)")) == command
    learners["1"] = start(*command, forks=True)
    assert printed(learners["1"], running) == "1"
    (tmp_path / "exit").touch()
    assert [learner.wait() for learner in learners.values()] == [0, 0, 0]

    (tmp_path / "refused.py").write_text(REFUSED)
    for kind, code in (("final", 78), ("temporary", 1)):
        refused = start(*join, "--max-restarts=0", "--no-attach", "refused.py", kind, forks=True)
        assert refused.wait() == code, refused.tail()

    (tmp_path / "wrong").touch(mode=0o600)
    (tmp_path / "wrong").write_text("0" * 64)
    rejected = start("join", "--token-file", "wrong", join[1], "stand_in.py")
    assert rejected.wait() == 1
    assert "token" in rejected.tail()
    assert "Joining" not in rejected.tail()


@pytest.mark.distributed
@pytest.mark.long
def test_printed_join_command_trains_an_unmodified_script(start, tmp_path):
    syncer, join = start_syncer(start, "--linger-seconds", 0.1)
    learner = start(*join, TRAIN.with_name("unedited.py"), 8)
    assert learner.wait() == 0, learner.tail()
    assert syncer.wait() == 0, syncer.tail()
    assert "attached DiLoCoCallback" in learner.log.read_text()
    assert re.search(
        r"The run has finished after [\d:]+: step 8 of 8\n"
        r"Trained on [\d,]+ tokens in \d+ examples; last training loss \d.*\n"
        r"Learner 0 spent .* finishing\nTime of .*\n.* merges.*\n"
        r"To free .*: rm -r .*my run/checkpoints.*\nThat keeps the model.*\nThe global model is in",
        syncer.tail(),
    ), syncer.tail()
    assert "This learner is done." in learner.tail()
    assert "Training has finished. Waiting 0.1 s for late learners" in syncer.tail()
    assert " INFO " not in syncer.log.read_text()
    assert "Learner 0 connected" in (tmp_path / "my run/logs/syncer.log").read_text()
    assert (RunDirectory(tmp_path / "my run").model / "model.safetensors").exists()


@pytest.mark.distributed
@pytest.mark.long
def test_script_that_fails_after_the_run_is_not_restarted(start):
    syncer, join = start_syncer(start)
    learner = start(*join, "--no-syncer-exit-code=0", TRAIN.with_name("unedited.py"), 2, "--fail", forks=True)
    assert (learner.wait(), syncer.wait()) == (1, 0), learner.tail()
    assert "the model cannot be saved" in learner.log.read_text()
    assert "is restarting" not in learner.log.read_text()


def logged_steps(directory, learner_id):
    """Return the learning rate and the examples of each step that `resumable.py` has taken."""
    path = directory / f"steps-{learner_id}"
    return [line.split() for line in path.read_text().splitlines()] if path.exists() else []


def train_more(directory, learners, num_steps=25):
    goals = {who: len(logged_steps(directory, who)) + num_steps for who in range(len(learners))}

    def has_trained():
        assert all(learner.running() for learner in learners), [learner.tail() for learner in learners]
        return all(len(logged_steps(directory, who)) >= goal for who, goal in goals.items())

    wait_until(has_trained, f"{num_steps} more steps", 300)


@pytest.mark.distributed
@pytest.mark.long
def test_stop_loses_nothing_across_a_new_rate_token_and_learner(start, hf_diloco, tmp_path):
    run = RunDirectory(tmp_path / "my run")
    tokens = set()
    for num_learners, options, rate in ((1, [], 1e-4), (2, ["--lr-scale", 0.5], 5e-5)):
        syncer, join = start_syncer(start, *options)
        tokens.add(run.token.read_text())
        learners = [start(*join, RESUMABLE, forks=True) for _ in range(num_learners)]
        train_more(tmp_path, learners)
        assert "First stop the run" in hf_diloco("reset", "token", run.path)[2]
        assert hf_diloco("stop", run.path)[0] == 0
        assert syncer.wait() == 1
        for who, learner in enumerate(learners):
            assert learner.wait() == 1
            assert "has stopped, as `hf-diloco stop` asked" in learner.tail()
            assert "To rejoin the run" in learner.tail()
            assert float(logged_steps(tmp_path, who)[-1][0]) == pytest.approx(rate)
        assert hf_diloco("reset", "token", run.path)[0] == 0
    examples = [example for who in (0, 1) for step in logged_steps(tmp_path, who) for example in step[1:]]
    status = run.load_status()
    assert status.tokens == (len(examples), 0, 0, 0)
    assert status.coverage[0].num_trained == len(set(examples)) == len(examples)
    assert len(tokens) == 2


@pytest.mark.distributed
@pytest.mark.long
def test_replaced_token_and_eviction_are_explained_without_a_traceback(start, hf_diloco, tmp_path):
    run = RunDirectory(tmp_path / "my run")
    syncer, join = start_syncer(start)
    old_token = shutil.copy(run.token, tmp_path / "old")
    locked_out = start(*join[:2], "--token-file", old_token, "--max-restarts", 0, RESUMABLE, forks=True)
    train_more(tmp_path, [locked_out], 3)
    syncer.signal(signal.SIGTERM)
    syncer.wait()
    train_more(tmp_path, [locked_out], 10)
    assert hf_diloco("reset", "token", run.path)[0] == 0
    start_syncer(start)
    assert locked_out.wait() == 1
    assert "does not match the auth token" in locked_out.tail()

    num_saved = 2 * len(logged_steps(tmp_path, 0))
    evicted = start(*join, RESUMABLE, forks=True)
    printed(evicted, r"brings (\d+) unmerged steps")
    wait_until(lambda: run.load_status().tokens.merged >= num_saved, "the merge of the checkpoint")
    assert (run.load_status().tokens.lost, run.load_status().coverage[0].num_repeated) == (0, 0)
    assert hf_diloco("evict", run.path, 0)[0] == 0
    assert evicted.wait() == 78
    assert "Learner 0 is evicted" in evicted.tail()
    assert "Traceback" not in locked_out.log.read_text() + evicted.log.read_text()
    assert list(tmp_path.glob("out/learner-0/_gone-back/checkpoint-*"))


@pytest.mark.distributed
def test_syncer_without_learners_prints_no_placeholder_and_nothing_to_resume(start):
    syncer, _ = start_syncer(start)
    syncer.signal(signal.SIGTERM)
    assert syncer.wait() == 1
    assert re.search(r"The run stopped early after [\d:]+: step 0\nThere is no model", syncer.tail())
    assert "resume" not in syncer.tail().partition("stopped early")[2]


@pytest.mark.distributed
def test_unreachable_syncer_is_reported(hf_diloco, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_DILOCO_TOKEN", "secret")
    monkeypatch.setenv("HF_DILOCO_JOIN_TIMEOUT_SECONDS", "0")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        code, _, error = hf_diloco("join", address, TRAIN)
        assert hf_diloco("join", address, "--no-syncer-exit-code", 69, TRAIN)[0] == 69
    assert code == 1
    assert "did not respond within 0 s" in error
    assert not list(tmp_path.iterdir())
