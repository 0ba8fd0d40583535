"""Tests for the status of a run whose syncer is stalled or no longer running."""

import json
import os
import socket
import time
from types import SimpleNamespace

import pytest

from hf_diloco.links.port import inquiry
from hf_diloco.processes.silence import is_briefly_busy
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import without_live_values, write_status
from hf_diloco.syncer.monitoring.formatting import plain_lines
from hf_diloco.syncer.monitoring.metrics import numbers
from hf_diloco.syncer.monitoring.status import ask_status, show_status

pytestmark = pytest.mark.fast

LEARNERS = [
    {"learner_id": 0, "state": "training", "tokens_per_second": 100.0, "tokens_merged": 7},
    {"learner_id": 1, "state": "left"},
]


@pytest.mark.parametrize(
    ("written", "shown"),
    [
        ({"state": "training", "host": socket.gethostname(), "pid": 2**40}, "disconnected"),
        ({"state": "stopped"}, "disconnected"),
        ({"state": "training", "host": "another"}, "unknown"),
    ],
    ids=["dead", "stopped", "silent"],
)
def test_learners_are_not_shown_as_training_after_syncer_exits(tmp_path, written, shown):
    path = tmp_path / "status.json"
    path.write_text(json.dumps({**written, "ends_in_seconds": 5.0, "learners": LEARNERS}))
    os.utime(path, (0, 0))
    status = ask_status(str(tmp_path))
    assert ("stalled:" in plain_lines(status)[1]) == (shown == "unknown")
    assert plain_lines(status)[-2:] == [
        f"  learner 0: {shown}, 7 tokens merged",
        "  learner 1: left, 0 tokens merged",
    ]
    assert not {"ends_in_seconds", "learner_tokens_per_second"} & numbers(status).keys()


@pytest.mark.parametrize(("written", "shown"), [("training", "no syncer"), ("stopped", "stopped")])
def test_run_whose_next_syncer_is_starting_needs_no_resume(tmp_path, capsys, written, shown):
    directory = RunDirectory(tmp_path)
    directory.status.write_text(json.dumps({"state": written, "host": socket.gethostname(), "pid": 2**40}))
    with directory:
        show_status(str(tmp_path))
        printed = capsys.readouterr()
        assert (printed.out.split()[0], printed.err) == ("starting", "")
    assert ask_status(str(tmp_path))["state"] == shown


def test_syncer_that_has_stopped_its_run_is_not_shown_as_starting(tmp_path):
    with RunDirectory(tmp_path) as directory:
        write_status(directory.status, {"state": "stopped"})
        assert ask_status(str(tmp_path))["state"] == "stopped"


def ask_listener(path):
    sent = []
    inquiry.answer(SimpleNamespace(sendall=sent.append), {}, path)
    return without_live_values(json.loads(sent[0].splitlines()[1]))


@pytest.mark.parametrize(
    ("disk", "is_full"),
    [({}, False), ({"f_bavail": 0}, True), ({"f_favail": 0}, True), ({"f_files": 0, "f_favail": 0}, False)],
)
def test_stalled_syncer_looks_stalled_from_everywhere(tmp_path, monkeypatch, capsys, disk, is_full):
    roomy = dict.fromkeys(("f_blocks", "f_bavail", "f_frsize", "f_files", "f_favail"), 4096)
    monkeypatch.setattr(os, "statvfs", lambda _: SimpleNamespace(**roomy | disk))
    monkeypatch.setattr(time, "time", lambda: 1000.0)
    path = tmp_path / "status.json"
    write_status(path, {"state": "training", "mirror_age_seconds": 1, "seconds_since_merge": 2, "learners": LEARNERS})
    os.utime(path, (999, 999))
    assert ask_listener(path)["state"] == "training"

    os.utime(path, (954, 954))
    status = ask_status(str(tmp_path))
    assert ask_listener(path) == status
    assert status["state"] == "silent"
    assert numbers(status)["mirror_age_seconds"] == {None: 47}
    assert numbers(status)["seconds_since_merge"] == {None: 48}
    assert [is_briefly_busy(tmp_path, at) for at in (None, 881, 879)] == [False, not is_full, False]
    show_status(str(tmp_path))
    printed = capsys.readouterr()
    assert ("the disk of the run directory is full" in printed.out) == is_full
    assert "still running" in printed.err
    assert "resume" not in printed.err
