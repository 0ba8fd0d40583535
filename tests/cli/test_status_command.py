"""Tests for the `hf-diloco status` command."""

import json
import os
import shlex
import socket
import subprocess
import time
from pathlib import Path

import pytest

from hf_diloco.storage.resume_command import remember_resume_command
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.monitoring.status import statuses

pytestmark = pytest.mark.fast


@pytest.fixture
def run(tmp_path):
    directory = RunDirectory(tmp_path / "run")
    learners = [{"learner_id": 0, "state": "training", "global_step": 7}]
    directory.status.write_text(json.dumps({"state": "training", "outer_step": 7, "learners": learners}))
    return directory


def test_status_shows_run_and_learner_progress(hf_diloco, run):
    code, out, error = hf_diloco("status", run.path)
    assert (code, error) == (0, "")
    assert out.startswith("training · step 7 · 0 merges")
    assert "learner 0: training, step 7" in out


def test_status_prints_the_join_command(hf_diloco, run):
    rows = [{"learner_id": 0, "state": "training", "tokens_per_second": 1500.0}, {"learner_id": 2, "state": "absent"}]
    network = {"model_bytes": 538_000_000, "bytes_received_per_second": 7e6, "bytes_sent_per_second": 6e6}
    run.status.write_text(json.dumps({"address": "10.0.0.5:29600", "num_shards": 2, "learners": rows, **network}))
    run.tape.touch()
    code, out, error = hf_diloco("status", run.path, "--join")
    assert (code, error) == (0, "")
    assert "hf-diloco join 10.0.0.5:29600 --token-file hf-diloco-token train.py" in out
    assert "data shards are taken" not in out  # A new learner gets the shard that lacks a reader.
    assert "1,500 tokens/s to the current 1,500. It would download 538.0 MB to join, then upload 7.0 MB/s" in out
    found = json.loads(run.status.read_text())
    run.status.write_text(json.dumps({**found, "sync_every": 24, "effective_sync_every": 6.0}))
    assert "6.0 MB/s (merges become 4 times less frequent" in hf_diloco("status", run.path, "--join")[1]
    run.status.write_text(json.dumps({**found, "learners": [*rows, {"learner_id": 1, "state": "training"}]}))
    assert "All 2 data shards are taken" in hf_diloco("status", run.path, "--join")[1]


def test_status_can_be_printed_as_json(hf_diloco, run):
    _, out, _ = hf_diloco("status", run.path, "--json")
    assert json.loads(out) == json.loads(run.status.read_text())


def test_unresponsive_syncer_is_reported(hf_diloco, run):
    os.utime(run.status, (0, 0))
    _, out, error = hf_diloco("status", run.path)
    assert out.startswith("silent · step 7")
    assert f"--resume --run-dir {run.path}" in error


def test_stopped_run_shows_the_resume_command(hf_diloco, run):
    run.status.write_text(json.dumps({**json.loads(run.status.read_text()), "state": "stopped"}))
    os.utime(run.status, (0, 0))
    code, out, error = hf_diloco("status", run.path, "--watch")
    assert (code, out.partition(" ")[0]) == (0, "stopped")
    assert error.startswith("To resume, run `hf-diloco launch --resume")
    assert "there is no syncer to join" in hf_diloco("status", run.path, "--join")[2]
    remember_resume_command(run.path, "hf-diloco launch --resume train.py")
    expected = f"To resume the run: cd {shlex.quote(os.getcwd())} && hf-diloco launch --resume train.py\n"
    assert hf_diloco("status", run.path)[2] == expected
    remember_resume_command(run.path, "hf-diloco launch --resume --env HF_TOKEN=first train.py --hub_token second")
    command, note = hf_diloco("status", run.path)[2].splitlines()
    assert command.endswith("""--env HF_TOKEN="${HF_TOKEN:?}" train.py --hub_token "${HUB_TOKEN:?}\"""")
    assert "--hub_token second" in Path(note.rpartition(" the command in ")[2]).read_text()


def test_watch_exits_when_the_run_ends(run, capsys, monkeypatch):
    run.status.unlink()
    seen = statuses(str(run.path), watch=True, every_seconds=0.001)
    with monkeypatch.context() as patch:  # the syncer appears after the first poll
        patch.setattr(time, "sleep", lambda _: run.status.write_text('{"state": "training"}'))
        assert next(seen) == {"state": "training"}
    assert capsys.readouterr().err.count("Waiting for the syncer") == 1
    run.status.write_text('{"state": "finished"}')
    assert list(seen) == [{"state": "finished"}]


def test_missing_or_invalid_status_file_is_reported(hf_diloco, run, tmp_path):
    assert hf_diloco("status", tmp_path / "no")[0] == 2
    assert "is not a run directory" in hf_diloco("status", tmp_path)[2]
    run.status.write_text("[1")
    assert "cannot be read" in hf_diloco("status", run.path)[2]
    run.status.unlink()
    assert "--watch to wait for it" in hf_diloco("status", run.path)[2]
    run.tape.write_text('{"kind": "start"}\n')
    assert "was simulated" in hf_diloco("status", run.path, "--watch")[2]


def test_dead_syncer_is_detected_immediately(hf_diloco, run):
    """Check detection on the syncer's own machine. Other machines have to wait for the heartbeat timeout."""
    child = subprocess.Popen(["true"])
    child.wait()
    run.status.write_text(json.dumps({"state": "training", "host": socket.gethostname(), "pid": child.pid}))
    _, out, error = hf_diloco("status", run.path)
    assert out.startswith("no syncer")
    assert "s ago. To resume, run `hf-diloco launch --resume" in error
    assert "is not running. Restart it" in hf_diloco("status", run.path, "--join")[2]
    run.status.write_text(json.dumps({"state": "training", "host": "another", "pid": child.pid}))
    assert hf_diloco("status", run.path)[1].startswith("training")
