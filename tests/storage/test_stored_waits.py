"""Tests that a resumed run keeps the waits that its user set, but not the fixed defaults of earlier releases."""

import json

import pytest

from hf_diloco.storage import run_format
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(
    ("version", "stored", "resumed"), [(3, (10, 60), (None, None)), (3, (7, 90), (7, 90)), (4, (10, 60), (10, 60))]
)
def test_only_former_default_waits_are_unset(tmp_path, monkeypatch, version, stored, resumed):
    monkeypatch.setattr(run_format, "RUN_FORMAT", version)
    (tmp_path / run_format.NAME).write_text(run_format.current_format())
    directory = RunDirectory(tmp_path)
    directory.config.write_text(json.dumps({"max_grace_seconds": stored[0], "finish_wait_seconds": stored[1]}))
    settings = directory.settings_of_run({})
    assert (settings["max_grace_seconds"], settings["finish_wait_seconds"]) == resumed
    assert directory.settings_of_run({"max_grace_seconds": 10.0})["max_grace_seconds"] == 10
