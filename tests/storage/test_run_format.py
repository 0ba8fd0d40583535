"""Tests that the run format is raised whenever the last release might not be able to read a run."""

import json
from pathlib import Path

import pytest
from stored_types import stored_kinds, stored_types
from support.stored_runs import RELEASES

from hf_diloco.protocol.message_json import KINDS

pytestmark = pytest.mark.fast


def test_changed_record_types_need_a_new_format():
    """A new field counts even if it has a default: older releases refuse longer tuples and unknown settings."""
    released = json.loads((Path(__file__).with_name("released_types") / f"{RELEASES[-1]}.json").read_text())
    current = stored_types()
    assert "num_epochs" in current["types"]["DataSpec"], "nested records are described too"
    assert current["format"] >= released["format"]
    if current["format"] == released["format"]:
        assert current["types"] == released["types"], "Raise RUN_FORMAT in storage/run_format.py."


def test_no_message_is_stored():
    stored = {kind.__name__: kind for kind in stored_kinds()}
    assert "DataSpec" in stored
    assert not set(stored.values()) & set(KINDS.values()), "Give the stored record a type of its own."
