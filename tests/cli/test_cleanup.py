"""Tests for the summary's advice on what to delete from a finished run."""

import os
import subprocess

import pytest
from typer.testing import CliRunner

from hf_diloco.cli.app import make_app
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import write_status
from hf_diloco.syncer.monitoring.disk_space import cleanup_lines

pytestmark = pytest.mark.distributed


def test_run_stays_finished_after_the_advised_deletion(tmp_path, monkeypatch):
    restored = []
    monkeypatch.setattr("hf_diloco.cli.commands.syncer.restore_if_empty", lambda _, mirror: restored.append(mirror))
    directory = RunDirectory(tmp_path / "my run")
    for path in (directory.model, directory.checkpoints, directory.journal, directory.hourly):
        path.mkdir(exist_ok=True)
        (path / "file").write_bytes(bytes(1000))
    os.link(directory.checkpoints / "file", directory.hourly / "same file")
    os.link(directory.hourly / "file", tmp_path / "in a branch")
    write_status(directory.status, {"state": "finished"})

    advice, _, command = cleanup_lines(directory)[0].partition(": ")
    assert advice == "To free 2.0 kB, delete the checkpoints"
    subprocess.run(["sh", "-c", command], check=True)
    assert list(directory.path.rglob("*file")) == [directory.model / "file"]
    assert directory.has_only_result

    syncer = ["syncer", "--listen", "127.0.0.1:0", "--run-dir", str(directory.path)]
    restarted = CliRunner().invoke(make_app(), [*syncer, "--mirror", str(tmp_path / "mirror")])
    assert restored == [str(tmp_path / "mirror")]
    assert (restarted.exit_code, "has ended" in restarted.output) == (0, True)
    assert "its checkpoints were deleted" in str(CliRunner().invoke(make_app(), [*syncer, "--extend"]).exception)
    exported = CliRunner().invoke(make_app(), ["export", str(directory.path), str(tmp_path / "out")])
    assert f"Copy its model from {directory.model}" in str(exported.exception)
