"""Tests that a resumed run keeps the waits that its user set, but not the fixed defaults of earlier releases."""

import json

import pytest

from hf_diloco.storage.run_directory import RunDirectory

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(
    ("version", "stored", "resumed"), [(3, (10, 60), (None, None)), (3, (7, 90), (7, 90)), (4, (10, 60), (10, 60))]
)
def test_only_former_default_waits_are_unset(tmp_path, version, stored, resumed):
    new_settings = {"max_skipped_fraction": None} if version == 4 else {}
    waits = {"max_grace_seconds": stored[0], "finish_wait_seconds": stored[1]}
    directory = RunDirectory(tmp_path)
    directory.config.write_text(json.dumps(waits | new_settings))
    settings = directory.settings_of_run({})
    assert (settings["max_grace_seconds"], settings["finish_wait_seconds"]) == resumed
    assert directory.settings_of_run({"max_grace_seconds": 10.0})["max_grace_seconds"] == 10
