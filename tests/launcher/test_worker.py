"""Tests for the learner restart policy and the messages that it prints."""

import os
import sys
from unittest.mock import Mock

import pytest
from support.children import wait_until

from hf_diloco.launcher.worker import RestartPolicy, Worker, stop_workers
from hf_diloco.processes.child import Child
from hf_diloco.processes.lifecycle import Event, EventKind, Failure, find_failure
from hf_diloco.processes.target import NOT_ATTACHABLE


@pytest.mark.fast
def test_restart_delay_grows_exponentially_up_to_a_maximum():
    policy = RestartPolicy(9)
    assert [policy.delay(was_merged=False) for _ in range(11)] == [0, 1, 2, 4, 8, 16, 32, 60, 60, None, None]
    assert RestartPolicy(0).delay(was_merged=True) is None


@pytest.mark.fast
def test_merge_resets_the_failure_count():
    policy = RestartPolicy(2)
    merged = (True, True, False, True, False, False)
    assert [policy.delay(was_merged=was_merged, error="same") for was_merged in merged] == [0, 0, 1, 0, 1, None]


@pytest.mark.fast
@pytest.mark.parametrize(
    ("errors", "discards_progress"),
    [
        (["a", "a", "a", "a"], True),
        (["a.py:1", "a.py:2", "a.py:3", "a.py:4"], False),
        (["a", "b", "a", "a"], False),
        (["a", "a", "a", None, "a"], False),
    ],
)
def test_restarts_stop_early_only_on_repeated_error(errors, discards_progress):
    policy = RestartPolicy(10)
    delays = [policy.delay(was_merged=False, error=error) for error in errors]
    assert [delay is None for delay in delays] == [False] * (len(errors) - 1) + [discards_progress]


@pytest.mark.fast
def test_standby_starts_after_a_failure_and_the_next_merge():
    process = Mock(failure=Failure)
    last_merged = Mock(return_value=0)
    worker = Worker(process, max_restarts=1, last_merged=last_merged)
    has_standby = []
    for exit_code, num_merges in ((None, 1), (137, 1), (None, 1), (None, 2)):
        process.poll.return_value = exit_code
        last_merged.return_value = num_merges
        worker.check()
        has_standby.append(process.prepare_restart.called)
    assert has_standby == [False, False, False, True]


SLOW_STOP = """
import os, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("serving", flush=True)
signal.sigwait([signal.SIGTERM])
for _ in range(80):
    time.sleep(0.1)
    open(os.devnull, "wb").write(bytes(10**6))
print("saved", flush=True)
time.sleep(1e6)
"""


@pytest.mark.distributed
@pytest.mark.long
def test_stopping_syncer_is_killed_only_when_it_stops_writing(tmp_path):
    command = [sys.executable, "-c", SLOW_STOP]
    child = Child("It", command, tmp_path / "log", os.environ, grace_seconds=2, waits_for_work=True)
    wait_until(child.log.read_text, "the start")
    (message,) = stop_workers([Worker(child)], lambda: 1, lambda: None, waits_for_work=True)
    assert child.tail().lines == ["serving", "saved"]
    assert message == "It exited (killed by SIGKILL). It made no progress for 2 s; see --shutdown-seconds."


def supervise(code, log, max_restarts):
    code = f"from hf_diloco.processes import lifecycle; lifecycle.watch_exit(); {code}"
    child = Child("It", [sys.executable, "-c", code], log, os.environ, grace_seconds=1)
    worker, messages = Worker(child, max_restarts=max_restarts), []

    def has_ended():
        messages.append(worker.check())
        return worker.exit_code is not None

    wait_until(has_ended, "the last failure")
    return [message for message in messages if message]


@pytest.mark.distributed
def test_repeated_error_stops_restarts_and_shows_traceback(tmp_path):
    log = tmp_path / "log"
    first, second, restart, _, _, last = supervise("raise ValueError('oh')", log, 10)
    assert log.read_text().count("ValueError: oh") == 4
    assert "Traceback" in first
    assert second == f"It failed (exit code 1). Restart 2 of 10 is in 1 s. The last lines of {log}:\n  | ValueError: oh"
    assert restart == "It is restarting."
    assert "Not restarting: the same error occurred 4 times in a row." in last
    assert last.count("Traceback") == 1
    assert last.endswith("  | ValueError: oh")


@pytest.mark.distributed
def test_learner_that_differs_from_the_run_is_not_restarted(tmp_path):
    code = "from hf_diloco import errors; error = errors.LearnerRefusedError('no'); error.is_final = True; raise error"
    (message,) = supervise(code, tmp_path / "log", 10)
    assert message.startswith("It failed (exit code 1). Not restarting: the syncer would reject")


@pytest.mark.distributed
@pytest.mark.parametrize("ending", ["raise ValueError", "import os; os.kill(os.getpid(), 9)"])
def test_failure_after_the_run_is_not_restarted(tmp_path, ending):
    (message,) = supervise(f"lifecycle.report(lifecycle.EventKind.RUN_FINISHED); {ending}", tmp_path / "log", 10)
    assert "Not restarting: the run has finished" in message


@pytest.mark.fast
def test_failure_in_a_later_run_is_not_after_the_run():
    first = [Event(EventKind.TRAINING, 1), Event(EventKind.RUN_FINISHED, 1)]
    assert find_failure(first).is_after_run
    assert not find_failure([*first, Event(EventKind.TRAINING, 1)]).is_after_run


@pytest.mark.distributed
def test_script_without_trainer_is_not_restarted(tmp_path):
    (message,) = supervise(f"print('no Trainer'); exit({NOT_ATTACHABLE})", tmp_path / "log", 10)
    assert message.endswith("  | no Trainer")


@pytest.mark.distributed
@pytest.mark.parametrize(
    ("code", "expected"),
    [
        ("raise ValueError(id(object()))", Failure(error="builtins.ValueError at <string>:1")),
        ("print('bye'); exit(1)", Failure()),
        ("import subprocess; subprocess.run('false', check=True)", Failure()),
    ],
)
def test_error_is_identified_by_type_and_origin(tmp_path, code, expected):
    command = [sys.executable, "-c", f"from hf_diloco.processes import lifecycle; lifecycle.watch_exit(); {code}"]
    child = Child("It", command, tmp_path / "log", os.environ, grace_seconds=1)
    assert child.wait(60)
    child.stop()
    assert child.failure() == expected


@pytest.mark.distributed
def test_killed_rank_is_reported(tmp_path):
    rank = "import os, hf_diloco.processes.lifecycle as l; l.report(l.EventKind.STARTED); os.kill(os.getpid(), 9)"
    launcher = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {rank!r}], check=True)"
    (message,) = supervise(launcher, tmp_path / "log", 0)
    assert message.startswith("It failed (exit code 1, after a rank was killed or crashed).")
