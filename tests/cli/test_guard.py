"""End-to-end tests for the `hf-diloco guard` command."""

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.distributed

GUARD = [sys.executable, "-m", "hf_diloco.cli.main", "guard"]
DRAINS = "import signal, sys; signal.signal(15, lambda *_: sys.exit(CODE)); print('ready', flush=True); signal.pause()"


@pytest.mark.parametrize(
    ("options", "own_code", "stopped", "code"),
    [
        (["--stopped-exit-code", "75"], 0, True, 75),
        (["--stopped-exit-code", "75"], 3, True, 3),
        (["--stopped-exit-code", "75"], 0, False, 0),
        (["--stopped-exit-code", "75"], 143, True, 75),
        (["--stopped-exit-code", "75"], 143, False, 143),
        ([], 0, True, 0),
        ([], 143, True, 143),
    ],
)
def test_exit_code_distinguishes_stopped_from_finished(options, own_code, stopped, code):
    script = DRAINS.replace("CODE", str(own_code)) if stopped else f"print('ready'); raise SystemExit({own_code})"
    with subprocess.Popen(
        [*GUARD, *options, sys.executable, "-c", script], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        if stopped:
            process.send_signal(signal.SIGTERM)
        assert process.wait(60) == code


def test_guarded_learners_order_a_set_alike(monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    command = [*GUARD, sys.executable, "-c", "print(list(set('abcdefghijklmnop')))"]
    assert subprocess.check_output(command) == subprocess.check_output(command)


@pytest.mark.parametrize(("ending", "code"), [("pass", 75), ("os.kill(os.getpid(), 9)", 137), ("raise OSError", 1)])
def test_only_a_trainer_that_exits_normally_counts_as_stopped(ending, code):
    trainer = (
        "import os, signal; from hf_diloco.processes import lifecycle; signal.pthread_sigmask(signal.SIG_BLOCK, [15]); "
        f"lifecycle.report(lifecycle.EventKind.TRAINING); print('ready', flush=True); signal.sigwait([15]); {ending}"
    )
    parent = ["sh", "-c", '"$@"; exit 143', "sh", sys.executable, "-c", trainer]
    with subprocess.Popen([*GUARD, "--stopped-exit-code", "75", *parent], stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        process.send_signal(signal.SIGTERM)
        assert process.wait(60) == code


@pytest.mark.parametrize(("own_code", "code"), [(0, 78), (3, 3)])
def test_incomplete_result_fails_a_command_after_it_has_ended(own_code, code):
    script = "from hf_diloco.processes import lifecycle; lifecycle.report_incomplete('lost', 78); print('saved')"
    ended = subprocess.run([*GUARD, sys.executable, "-c", f"{script}; exit({own_code})"], capture_output=True)
    assert (ended.returncode, ended.stdout) == (code, b"saved\n")


@pytest.mark.parametrize("guard", [GUARD, []], ids=["guard", "python"])
def test_exit_handler_fails_a_script_without_losing_its_output(tmp_path, guard):
    imports = "import atexit; from hf_diloco.processes.lifecycle import fail_at_exit"
    script = f"{imports}; atexit.register(fail_at_exit, '', 78); log = open('log', 'w'); log.write('buffered')"
    assert subprocess.call([*guard, sys.executable, "-c", script], cwd=tmp_path) == 78
    assert (tmp_path / "log").read_text() == "buffered"


def test_reported_exit_code_passes_through_a_launcher():
    rank = "from hf_diloco.processes import lifecycle; lifecycle.report_exit_code(78)"
    assert subprocess.call([*GUARD, "sh", "-c", '"$@"; exit 1', "sh", sys.executable, "-c", rank]) == 78


@pytest.mark.parametrize(
    ("error", "code"), [("UnsupportedError", 78), ("NoTrainableParametersError", 78), ("JoinError", 1)]
)
def test_refusal_that_a_restart_cannot_change_has_its_own_exit_code(error, code):
    imports = "from hf_diloco import errors; from hf_diloco.processes import lifecycle"
    script = f"{imports}; lifecycle.watch_exit(); raise errors.{error}"
    assert subprocess.call([*GUARD, sys.executable, "-c", script]) == code


def test_torchrun_ranks_get_the_full_grace_period():
    command = [*GUARD, "--shutdown-seconds", "99.5", "printenv", "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"]
    assert subprocess.check_output(command, text=True) == "100\n"


def test_sighup_is_ignored_under_nohup(tmp_path):
    waits = (
        "import sys, time, pathlib\nprint('ready', flush=True)\n"
        "while not pathlib.Path(sys.argv[1]).exists():\n    time.sleep(0.05)"
    )
    with subprocess.Popen(
        ["nohup", *GUARD, "--stopped-exit-code", "75", sys.executable, "-c", waits, str(tmp_path / "end")],
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
    ) as process:  # fmt: skip
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        process.send_signal(signal.SIGHUP)
        (tmp_path / "end").touch()
        assert process.wait(60) == 0, "no stop was requested"
