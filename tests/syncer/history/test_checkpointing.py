"""Tests for the order of the writes that make up a checkpoint."""

import os
from unittest.mock import MagicMock

import pytest

from hf_diloco.storage import events
from hf_diloco.storage.saved_run import Facts
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.history.checkpointing import Checkpointer

pytestmark = pytest.mark.fast


def test_events_before_a_checkpoint_are_flushed_first(tmp_path, monkeypatch):
    flushed, flushed_before_save = [], []
    monkeypatch.setattr(os, "fdatasync", lambda file: flushed.append(os.fstat(file).st_size))
    tape, saver = Tape(tmp_path / "tape.jsonl"), MagicMock()
    saver.begin.side_effect = lambda *args, **options: flushed_before_save.extend(flushed)
    tape.record(events.Layout(num_fragments=3))
    facts = MagicMock(return_value=Facts(1, 0, True, [], [], 0, 0, tape.size_bytes))
    shards, state, mirror = MagicMock(), MagicMock(), MagicMock()
    others = {name: MagicMock() for name in ("spikes", "catalog", "pending", "wait")}
    Checkpointer(saver, shards, state, tape, facts, mirror, **others).begin()
    tape.close()
    assert flushed_before_save == [tape.size_bytes]
