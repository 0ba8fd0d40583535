"""Runs the commands of docs/operations.md on real processes."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path

import pytest
from processes import SYNCER
from seaweedfs import s3_server
from support.children import Process, wait_until

from hf_diloco.storage import tape_parts
from hf_diloco.storage.mirror.store import Store
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = [pytest.mark.distributed, pytest.mark.long]

PAGE = Path(__file__).parents[2] / "docs" / "operations.md"
SCRIPT = Path(__file__).with_name("train_gated.py")
SIZE = 400
SETTINGS = {"script": SCRIPT, "expected_learners": 2, "num_fragments": 2, "sync_every": 4, "link_timeout_seconds": 60}


def documented(pattern, page=PAGE):
    """Return the page's only command line that matches, without its comment."""
    blocks = "".join(re.findall(r"```bash\n(.*?)```", page.read_text(encoding="utf-8"), re.DOTALL))
    (line,) = {line.partition("  #")[0].strip() for line in blocks.splitlines() if re.search(pattern, line)}
    return line


def flags(pattern):
    """Return the options that a documented `hf-diloco syncer` command has after its address and directory."""
    words = shlex.split(documented(pattern))
    assert words[:6] == ["hf-diloco", "syncer", "--listen", "0.0.0.0:29600", "--run-dir", "run"]
    return words[6:]


def train_until(run, step):
    """Open the learners' gate one step at a time, until the syncer has merged a global step."""
    opened = []

    def has_merged():
        assert run.alive()
        if (
            len(opened) < 30
            and time.monotonic() > max(opened, default=0) + 0.2
            and run.status().get("state") == "training"
        ):
            opened.append(time.monotonic())
            with (run.path / "gate").open("a") as gate:
                gate.write(".")
        return last_merge(run) >= step

    wait_until(has_merged, f"the merge of step {step}", 300)


def last_merge(run):
    return max((line["version"][1] for line in run.rounds()), default=0)


def start_learners(run, **options):
    (run.path / "gate").write_text("")
    return [run.start_learner(learner_id, **options) for learner_id in (0, 1)]


def finish(run, learners):
    """Let the run finish. Return its coverage, and how often the models received each example."""
    (run.path / "gate").unlink()
    for process in (*learners, run.syncer):
        assert process.wait(300) == 0, process.tail()
    (coverage,) = run.status()["coverage"]
    return coverage, Counter(number for path in run.path.glob("*.read") for number in path.read_text().split())


def test_run_finishes_from_s3_after_the_syncers_directory_is_deleted(start_run, tmp_path, monkeypatch):
    words = shlex.split(documented("token create", PAGE.with_name("network.md")))
    create = Process([sys.executable, *SYNCER, *words[1:]], tmp_path / "token.log", directory=tmp_path)
    assert create.wait() == 0, create.tail()
    name, _, secret = documented("^export").removeprefix("export ").partition("=")
    monkeypatch.setenv(name, str(tmp_path / secret))
    option, url = flags("--mirror")
    assert option == "--mirror"

    with s3_server(tmp_path / "s3", url.split("/")[2]) as server:
        run = start_run(**SETTINGS, mirror=url, mirror_every_seconds=0.5)
        learners = start_learners(run, token=str(tmp_path / words[-1] / "token"))
        train_until(run, 6)
        wait_until(lambda: run.alive() and (run.status()["mirror_step"] or 0) >= 6, "the upload", 300)
        server.signal(signal.SIGSTOP)  # training continues during the outage
        reached = last_merge(run) + 8
        train_until(run, reached)
        address = run.status()["address"]
        run.syncer.kill()
        shutil.rmtree(run.directory)
        server.signal(signal.SIGCONT)

        run.start_syncer("--listen", address)
        wait_until(lambda: run.alive() and run.status().get("state") == "training", "the restored run", 300)
        coverage, reads = finish(run, learners)
        (recovered,) = (line for line in run.tape() if line["kind"] == "recovered")
        assert 6 <= recovered["outer_step"] < reached
        assert len({line["incarnation"] for line in run.tape() if line["kind"] == "join"}) == 2
        assert (coverage["num_trained"], coverage["num_unread"]) == (2 * SIZE, 0)
        assert (len(reads), min(reads.values())) == (SIZE, 2)
        assert "model.safetensors" in Store(url).names("model")
        assert run.status()["mirror_error"] is None


def stop(run, learners):
    address = run.status()["address"]
    for learner in learners:
        learner.kill()
    run.syncer.signal(signal.SIGTERM)
    assert run.syncer.wait() == 1, run.syncer.tail()
    assert f"To resume the run: hf-diloco syncer --listen 127.0.0.1:0 --run-dir {run.directory} " in run.syncer.tail()
    (run.directory / "status.json").unlink()
    return address


def test_rollback_skips_the_undone_data_and_changes_settings_and_length(start_run):
    run = start_run(**SETTINGS)
    learners = start_learners(run, epochs=2)
    train_until(run, 8)
    address = stop(run, learners)
    for path in run.path.glob("*.read"):
        path.unlink()

    for pattern in ("evict.*--reason", "evict.*--undo"):
        words = shlex.split(documented(pattern))
        evict = Process([sys.executable, *SYNCER, *words[1:]], run.path / "evict.log", directory=run.path)
        assert evict.wait() == 0, evict.tail()
        assert (run.directory / "evicted" / "3").exists() == ("--undo" not in words)

    rollback = ["0" if word == "1200" else word for word in flags("--rollback-to")]
    (run.directory / "epochs").write_text("1")  # as `launch --epochs 1` does
    run.start_syncer("--listen", address, *rollback, *flags("--sync-every"))
    coverage, reads = finish(run, start_learners(run, epochs=1))
    assert coverage["num_skipped"] >= 8
    assert len(reads) == coverage["num_trained"] == SIZE - coverage["num_skipped"]
    assert coverage["num_unread"] == 0
    assert (run.status()["sync_every"], run.status()["wire_format"]) == (12, "fp32")


def test_old_tape_parts_can_be_deleted(tmp_path):
    parts = tape_parts.parts_directory(RunDirectory(tmp_path / "run").tape)
    parts.mkdir()
    old, new = (parts / f"{tape_parts.Part(first, first + 1).name}.gz" for first in (0, 1))
    old.touch()
    new.touch()
    os.utime(old, (0, 0))
    subprocess.run(shlex.split(documented("^find")), cwd=tmp_path, check=True)
    assert list(parts.iterdir()) == [new]
