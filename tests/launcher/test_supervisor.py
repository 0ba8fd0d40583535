"""Tests for the output of `launch` when a run ends early, using fake processes."""

import sys
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hf_diloco import Run
from hf_diloco.cli.main import main
from hf_diloco.errors import DiLoCoError
from hf_diloco.launcher import local, supervisor
from hf_diloco.links.port.learner_ids import LearnerIds
from hf_diloco.processes.activity import Usage
from hf_diloco.processes.causes import Cause
from hf_diloco.processes.lifecycle import Failure
from hf_diloco.storage import events
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import LearnerStatus, Status
from hf_diloco.storage.tape import Tape

pytestmark = pytest.mark.fast


class Scripted:
    """A fake process with a scripted exit code.

    If `code` is `None`, the process runs until it is stopped and then exits with the return value of `on_stop`.
    """

    grace_seconds = 1.0
    usage = Usage
    cause = Cause

    def __init__(self, name, log, code, on_stop, lines=()):
        self._lines = lines
        self.name = name
        self.log = log
        self._code = code
        self._on_stop = on_stop

    def poll(self):
        return self._code

    def tail(self):
        return SimpleNamespace(error=None, log=self.log, lines=self._lines)

    def failure(self):
        return Failure()

    def local_saves(self):
        return []

    def stop(self):
        if self._code is None:
            self._code = self._on_stop()

    kill = stop

    def wait(self, timeout_seconds):
        return True


@pytest.fixture
def launch(tmp_path, monkeypatch, capsys):
    """Return a function that runs `launch` with fake processes in a run directory that already contains a model.

    If no process is given an exit code, the function simulates the user stopping the run.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "500")
    for name in ("POLL_SECONDS", "_DISCONNECT_SECONDS", "_SHARD_EXIT_SECONDS"):
        monkeypatch.setattr(supervisor, name, 0)
    monkeypatch.setattr(RunDirectory, "load_status", lambda _: Status(time=time.monotonic(), address="127.0.0.1:1"))
    (tmp_path / "train.py").touch()
    directory = RunDirectory(tmp_path / "run")
    directory.model.mkdir()
    (directory.model / "old").touch()

    def run(*, syncer=None, shard=None, learner=None, stopped_learner=143, saves=True, lines=(), flags=()):
        def stop_syncer():
            if saves:
                if shard is None:
                    (directory.model / "new").touch()
                tape = Tape(directory.tape)
                tape.record(events.Finish(stopped=True))
                tape.close()
            return 1

        def start_learner(self, learner_id, log, environment):
            (directory.checkpoints / "step-00000001").mkdir(parents=True)
            if (syncer, shard, learner) == (None, None, None):
                self.request_stop()
            return Scripted("Learner 0", log.name, learner, lambda: stopped_learner)

        def start_shard(self, index, log, address):
            return Scripted("Syncer shard 1", log.name, shard, lambda: 0)

        results, wait = [], Run.wait
        monkeypatch.setattr(Run, "wait", lambda self: results.append(wait(self)) or results[0])
        child = Mock(side_effect=lambda name, *_, **__: Scripted(name, "syncer.log", syncer, stop_syncer, lines))
        monkeypatch.setattr(supervisor, "Child", child)
        monkeypatch.setattr(local.LocalRun, "start_learner", start_learner)
        monkeypatch.setattr(local.LocalRun, "start_shard", start_shard)
        options = ["--num-learners=1", "--gpus-per-learner=0", "--syncer-shards=2", "--run-dir=run"]
        monkeypatch.setattr(sys, "argv", ["hf-diloco", "launch", *options, *flags, "train.py"])
        with pytest.raises(SystemExit, match="^78$" if learner == 78 else "^1$"):
            main()
        before, _, summary = capsys.readouterr().out.partition("The run stopped early")
        return results[0], before, summary.partition(": hf-diloco launch --resume")[0].splitlines()[1:]

    return run


@pytest.mark.parametrize(
    ("script", "failed", "cause"),
    [
        ({"shard": 2}, {1: 2}, "Syncer shard 1 failed: exit code 2. See shard-1.log"),
        ({"shard": 2, "stopped_learner": 0}, {1: 2}, "Syncer shard 1 failed: exit code 2. See shard-1.log"),
        (
            {"shard": 2, "lines": ["Error: Stopped while waiting for syncer shards: 1."]},
            {1: 2},
            "Syncer shard 1 failed: exit code 2. See shard-1.log",
        ),
        ({"shard": 0}, {1: 0}, "Syncer shard 1 exited before the run finished. See shard-1.log"),
        ({"syncer": 1, "stopped_learner": 137}, {0: 1}, "The syncer failed: exit code 1. See syncer.log"),
        ({"saves": False}, {0: 1}, "The syncer failed: exit code 1. See syncer.log"),
    ],
)
def test_summary_lists_only_failed_syncer_process(launch, script, failed, cause):
    result, _, summary = launch(**script)
    assert (result.failed_syncers, result.failed_learners, result.model_is_stale) == (failed, {}, True)
    assert summary == [
        cause,
        "No new model was written. run/model is from an earlier launch.",
        "Fix the cause of the failure first. To resume the run",
    ]


@pytest.mark.parametrize(("merges", "advice"), [(0, "launch with a new run directory."), (1, "To resume the run")])
def test_refused_run_is_resumed_only_if_it_has_merged(launch, monkeypatch, merges, advice):
    monkeypatch.setattr(
        RunDirectory, "load_status", lambda _: Status(time=time.monotonic(), address="127.0.0.1:1", merges=merges)
    )
    _, _, summary = launch(learner=78)
    assert summary[-1].endswith(advice)


@pytest.mark.parametrize(("given", "deadline"), [(10, 300), (900, 900)])
def test_shutdown_seconds_extends_the_syncer_deadline(launch, given, deadline):
    launch(flags=[f"--shutdown-seconds={given}"])
    assert supervisor.Child.call_args.kwargs["grace_seconds"] == deadline


@pytest.mark.parametrize("reads_until", [3600, 900])
def test_start_waits_for_as_long_as_the_syncer_reads(monkeypatch, reads_until):
    sleeps = []
    monkeypatch.setattr(supervisor, "time", SimpleNamespace(monotonic=sleeps.__len__, sleep=sleeps.append))
    child = Mock(poll=lambda: None, usage=lambda: Usage({}, 10**6 * min(len(sleeps), reads_until)))
    run = Mock(_num_stop_requests=0)
    run.directory.load_status = lambda: Status(time=1 if len(sleeps) < 3600 else 2, address="host:1")
    if reads_until == 3600:
        assert supervisor.Supervisor._wait_for_start(run, child, 1) == "host:1"
    else:
        with pytest.raises(DiLoCoError, match="no progress for 600 s"):
            supervisor.Supervisor._wait_for_start(run, child, 1)
        assert len(sleeps) == 900 + 600
    run.reporter.message.assert_any_call("The syncer is still starting. It has read or written 120 MB.")


def test_clean_stop_is_not_a_failure(launch):
    result, before, summary = launch()
    assert (result.failed_syncers, result.failed_learners, result.model_is_stale) == ({}, {}, False)
    assert "The syncer has stopped." in before
    assert summary == ["model: run/model", "To resume the run"]


@pytest.mark.parametrize("script", [{"learner": 1}, {"learner": 1, "shard": 2}, {"stopped_learner": 1}])
def test_learner_failure_is_reported(launch, script):
    result, _, summary = launch(**script)
    assert result.failed_learners == {0: 1}
    assert "Learner 0 failed: exit code 1. See learner-0.log" in summary


@pytest.mark.parametrize(
    ("run_state", "learner_state", "num_restarts"),
    [("finishing", "left", 0), ("finished", "left", 0), ("finishing", "absent", 1), ("training", "left", 1)],
)
def test_failure_after_the_end_of_training_is_not_restarted(tmp_path, run_state, learner_state, num_restarts):
    rows = [LearnerStatus(learner_id=number, state=learner_state, finished=True) for number in (0, 1)]  # 1 has joined
    directory = RunDirectory(tmp_path)
    directory.load_status = lambda: Status(state=run_state, learners=rows)
    run = Mock(supervisor.Supervisor, directory=directory, reporter=Mock(), _num_stop_requests=0, _num_skipped=0)
    process = Scripted("Learner 0", "learner-0.log", 1, None)
    process.restart = Mock()
    run.learners = [supervisor.Worker(process, max_restarts=1)]
    run.learners_by_id = {0: run.learners[0]}
    run.check, run._syncers = run.learners[0].check, list
    supervisor.Supervisor._check_while(run, iter([True, False]).__next__)
    assert process.restart.call_count == num_restarts


def test_restarted_syncer_is_told_of_the_rollback(tmp_path, monkeypatch, capsys):
    """The first syncer may have died before it began the rollback. The run directory records a completed one."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "500")
    (tmp_path / "train.py").touch()
    (RunDirectory("run").checkpoints / "step-00000007").mkdir()
    monkeypatch.setattr(Run, "_stored_settings", lambda *_: {"sync_every": 5})
    monkeypatch.setattr(supervisor, "CLI", ["-c", "import sys; print(*sys.argv[8:])"])
    start_syncer = supervisor.Supervisor._start_syncer

    def start_twice(self, options):
        self.request_stop()
        start_syncer(self, options)
        assert self.syncer.process.wait(60)
        self.syncer.process.restart()
        assert self.syncer.process.wait(60)
        self.syncer = None

    monkeypatch.setattr(supervisor.Supervisor, "_start_syncer", start_twice)
    rest = "--rollback-to 7 --skip-data --resume --num-learners=1 --gpus-per-learner=0 --run-dir=run train.py"
    monkeypatch.setattr(sys, "argv", ["hf-diloco", "launch", *rest.split()])
    with pytest.raises(SystemExit, match=r"^1$"):
        main()
    # The stored settings are not repeated, because a flag would make an automatic one explicit.
    assert (tmp_path / "run/logs/syncer.log").read_text() == "--syncer-shards 1 --rollback-to 7 --skip-data\n" * 2
    assert f"To resume the run: hf-diloco launch {rest}" in capsys.readouterr().out


def test_learner_is_reported_under_the_id_that_it_was_given(launch, tmp_path):
    assert LearnerIds(tmp_path / "run").assign("joined", ()) == 0
    result, _, summary = launch(learner=137)
    assert result.failed_learners == {1: 137}
    assert "Learner 1 failed: killed by SIGKILL. See learner-1.log" in summary
