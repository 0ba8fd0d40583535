"""Tests that the cause of a learner's failure reaches the status and the report, as limited text without secrets."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.stored_runs import RELEASES, unpack

from hf_diloco.core.masking import known_secrets, masked_text
from hf_diloco.syncer.remote.client import RemoteRun
from hf_diloco.syncer.remote.failures import LearnerFailure, read_failures, record_failure
from hf_diloco.syncer.remote.requests import AddFailure

pytestmark = pytest.mark.distributed

FAILING = """
import os, sys
print("the last words", os.environ["MY_API_KEY"], sys.argv[-1], open(os.environ["HF_DILOCO_TOKEN_FILE"]).read())
"""
ENDINGS = [
    ("raise MemoryError('no room for ' + sys.argv[-1])", "MemoryError: no room for ***"),
    ("os.kill(os.getpid(), 9)", "killed by SIGKILL"),
    ("os._exit(3)", "exit code 3"),
]
CONNECTING = """
from hf_diloco.processes import lifecycle
lifecycle.report(lifecycle.EventKind.STARTED)
lifecycle.report_connection(syncer=sys.argv[1], learner_id=5)
"""


def run_guarded(port, script, stderr, **variables):
    Path("train.py").write_text(script)
    command = [sys.executable, "-u", "train.py", port.address, "--db_password", "from-argument"]
    variables |= {"MY_API_KEY": "from-environment", "HF_DILOCO_TOKEN_FILE": str(port.directory.token)}
    guard = [sys.executable, "-m", "hf_diloco.cli.main", "guard"]
    return subprocess.run([*guard, *command], env=os.environ | variables, stdout=stderr, stderr=stderr).returncode


@pytest.mark.parametrize(("ending", "summary"), ENDINGS)
def test_guard_sends_the_cause_without_secrets(port, ending, summary):
    with open("log", "w") as log:
        assert run_guarded(port, FAILING + CONNECTING + ending, log) != 0
    (failure,) = read_failures(port.directory.path)
    assert failure.headline.startswith("Learner 5 failed at step 7: ")
    assert summary in failure.summary
    assert ("Traceback" if "raise" in ending else "the last words *** *** ***") in failure.lines[0]
    stored = (port.directory.path / "failures.json").read_text()
    assert not any(secret in stored for secret in ("from-", port.directory.token.read_text()[:64]))


def test_guard_without_a_log_sends_the_traceback(port):
    assert run_guarded(port, FAILING + CONNECTING + "1 / 0", subprocess.PIPE) == 1
    assert read_failures(port.directory.path)[0].lines[-1] == "ZeroDivisionError: division by zero"


@pytest.mark.parametrize(("code", "learner_id", "reported"), [(3, "4", [4]), (0, "4", []), (3, "", [])])
def test_guard_takes_a_learner_that_has_not_connected_from_the_environment(port, code, learner_id, reported):
    variables = {"HF_DILOCO_SYNCER": port.address, "HF_DILOCO_LEARNER_ID": learner_id}
    assert run_guarded(port, f"exit({code})", subprocess.PIPE, **variables) == code
    assert [failure.learner_id for failure in read_failures(port.directory.path)] == reported


@pytest.mark.parametrize(("ending", "summary"), ENDINGS)
def test_join_sends_the_cause_without_secrets(hf_diloco, port, monkeypatch, ending, summary):
    monkeypatch.setenv("MY_API_KEY", "from-environment")
    Path("train.py").write_text(FAILING + ending)
    token = ["--token-file", port.directory.token]
    options = ["--max-restarts", 0, "--no-attach", "--learner-id", 5]
    assert hf_diloco("join", port.address, *token, *options, "train.py", "--db_password", "from-argument")[0] == 1
    for run in ([port.address, *token], [port.directory.path]):
        out = hf_diloco("status", *run)[1]
        headline, *log = out[out.index("Learner 5 failed at step 7: ") :].splitlines()
        assert summary in headline
        assert ("  | Traceback" if "raise" in ending else "  | the last words *** *** ***") in log[0]
    stored = (port.directory.path / "failures.json").read_text()
    assert not any(secret in stored for secret in ("from-", port.directory.token.read_text()[:64]))


@pytest.mark.parametrize(
    "line",
    [
        "token=hunter2",
        "{'wandb_api_key': 'hunter2 too', 'steps': 3}",
        "Command '['train.py', '--hub_token', 'hunter2']' failed",
        "train.py --password hunter2",
        "Authorization: Bearer hunter2",
        "401 for https://me:hunter2@host/repo",
        "Invalid hf_" + "hunter2" * 5,
        "hunter2+" * 8,
    ],
)
def test_credentials_in_a_log_are_masked(line):
    assert "hunter2" not in masked_text(f"before\n{line}\nafter")
    assert masked_text(f"before\n{line}\nafter").split("\n")[::2] == ["before", "after"]


def test_ordinary_text_is_kept():
    text = "KeyError: 'labels'\npad_token='<pad>' in /home/me/train.py, line 3 --use_wandb false"
    assert masked_text(text, known_secrets(["--pad_token", "labels"], {"PWD": "/home/me", "MY_KEY": "in"})) == text


def test_large_failure_fits_into_a_request_and_stays_text(hf_diloco, port):
    failure = LearnerFailure(1, "\x1b[2J" + "😀" * 5000, ("😀" * 5000,) * 500 + ("\x1b]0;title\x07 the end",))
    RemoteRun.at(port.address, port.directory.token).ask(AddFailure(failure.cleaned()))
    out = hf_diloco("status", port.directory.path)[1]
    assert out.endswith("  | ]0;title the end\n")
    assert "\x1b" not in out
    assert len(out) < 2000


def test_only_the_latest_failure_of_the_latest_learners_is_kept(hf_diloco, port):
    for learner_id in [*range(30), 10]:
        record_failure(port.directory.path, LearnerFailure(learner_id, "an error"))
    assert [failure.learner_id for failure in read_failures(port.directory.path)] == [*range(11, 30), 10]
    out = hf_diloco("status", port.address, "--json", "--token-file", port.directory.token)[1]
    assert len(json.loads(out)["failures"]) == 20


def test_report_shows_a_failure_as_text(hf_diloco, tmp_path):
    run = unpack(RELEASES[-1], "finished", tmp_path)
    record_failure(run, LearnerFailure(1, "ValueError: <b>bold</b> $title", ("</pre><script>alert(1)</script>",)))
    assert hf_diloco("report", run)[0] == 0
    html = (run / "report.html").read_text()
    assert "ValueError: &lt;b&gt;bold&lt;/b&gt; $title" in html
    assert "&lt;/pre&gt;&lt;script&gt;alert(1)" in html
