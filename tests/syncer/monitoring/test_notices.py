"""Tests for the warnings and rejections that `hf-diloco launch` reads from the event tape and prints."""

import pytest
from support.tapes import merge_of, update

from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.monitoring.notices import Notices

pytestmark = pytest.mark.fast


def test_each_notice_is_shown_once(tmp_path):
    path = tmp_path / "tape.jsonl"
    assert Notices(path).poll() == []
    tape = Tape(path)
    tape.write("warning", learner_ids=[0], text="from an earlier launch")
    notices = Notices(path)
    tape.write("recovered", incarnation=2, outer_step=1200, fragments=[])
    tape.write("join", learner_id=0, incarnation="a", tokens_lost=0)
    tape.write("join", learner_id=1, incarnation="a", tokens_lost=4096)
    tape.write("warning", learner_ids=[0, 1], text="they read the same")
    tape.write("refusal", learner_id=1, reason="another layout")
    tape.write("refusal", learner_id=1, update_id="a", reason="NaN", start_over=False)
    tape.write("refusal", learner_id=1, fragment_index=0, reason="misfit")
    assert notices.poll() == [
        "Resumed the run.",
        "Learner 1 restarted; at least 4,096 unmerged tokens were lost.",
        "Warning: they read the same",
        "Learner 1 was rejected: another layout",
    ]
    assert notices.poll() == []
    tape.close()


def test_last_merged_process_is_tracked_per_learner(tmp_path):
    path = tmp_path / "tape.jsonl"
    notices = Notices(path)
    assert notices.merged == {}
    tape = Tape(path)
    for incarnation, updates in ((1, {0: "a/1.1", 1: "b/1.1"}), (2, {0: "c/2.1"})):
        tape.record(merge_of(*(update(*one) for one in updates.items()), version=(incarnation, 7)))
        tape.write("refusal", learner_id=1, update_id="d/2.1", round=[2, 1], reason="NaN", start_over=False)
    assert notices.poll() == []
    assert notices.merged == {None: 2, 0: "c", 1: "b"}
    tape.close()


def test_partial_line_is_read_once_complete(tmp_path):
    path = tmp_path / "tape.jsonl"
    path.touch()
    notices = Notices(path)
    with path.open("a") as file:
        file.write('{"kind": "warning", "text": "a')
        file.flush()
        assert notices.poll() == []
        file.write('ll"}\n')
    assert notices.poll() == ["Warning: all"]


def test_shard_recovery_is_announced_only_after_disconnect(tmp_path):
    path = tmp_path / "tape.jsonl"
    notices, tape = Notices(path), Tape(path)
    lost = "Syncer shard 12 disconnected, and its fragments wait until it is back: timeout"
    tape.write("shard", shard_index=12, checkpoint=[])
    tape.warn(lost, lost_shard=12)
    tape.write("shard", shard_index=1, checkpoint=[])
    assert notices.poll() == [f"Warning: {lost}"]
    tape.write("shard", shard_index=12, checkpoint=[])
    assert notices.poll() == ["Syncer shard 12 is back."]
    tape.warn(lost, lost_shard=12)
    tape.write("recovered", incarnation=2, outer_step=5, fragments=[])
    assert notices.poll() == [f"Warning: {lost}", "Syncer shard 12 is back.", "Resumed the run."]
    tape.close()
