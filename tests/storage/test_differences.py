"""Tests that a learner which is several versions behind catches up from the journal, with identical bits."""

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.algorithm.codec import encode, encoded_size
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.learner.exchange import decoded
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.protocol.learner.local_fragment import Arrival
from hf_diloco.storage.checkpoint import checkpoints_by_step, step_name
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.journal import Journal, prune_journal, replay_journal
from hf_diloco.syncer.shards.owner import FragmentOwner

pytestmark = pytest.mark.fast

SIZE, NUM_MERGES = 1023, 16


def new_state(wire_format):
    return GlobalState(FragmentLayout.build({"a": (SIZE,)}, 1), SyncerConfig(wire_format=wire_format))


def merged(directory, *wire_formats):
    """Return a state after merges with a journal file each, its published value at each step, and the entries."""
    owner = FragmentOwner(new_state(wire_formats[0]), Journal(directory))
    state, generator = owner.state, torch.Generator().manual_seed(0)
    values, entries = [state.published[0].clone()], []
    for step in range(1, NUM_MERGES + 1):
        owner.journal.begin(step)
        update = ms.Update(
            round=ms.RoundId(1, step), fragment_index=0, update_id=str(step), steps=1, tokens=1,
            anchor=state.versions[0], wire_format="fp32", held_seconds=0.0,
        )  # fmt: skip
        arrived = owner.receive(0, update, encode(torch.randn(SIZE, generator=generator), "fp32"))
        owner.handle(sm.AddUpdate(arrived.ticket, 1.0, stale_anchor=False))
        formats = ms.Formats("fp32", wire_formats[step % len(wire_formats)])
        owner.handle(sm.Merge(update.round, 0, ms.Version(1, step), {0: update.update_id}, formats=formats))
        (report,) = owner.poll()
        owner.handle(sm.Commit(0))
        values.append(state.published[0].clone())
        entries.append(sm.JournalEntry(0, state.info(0), report.place, report.num_bytes))
    owner.close()
    return state, values, entries


def bytes_in_memory(state):
    return sum(one.num_bytes for one in state.differences[0]._chain if one.in_memory is not None)


def bytes_to_catch_up(state, values, num_behind):
    step = NUM_MERGES - num_behind
    message = ms.Publication(
        fragment_index=0, version=state.versions[0], base=ms.Version(1, step), merged_updates=(), closed_round=None
    )
    message, payload = state.fill(message)
    value, correction = decoded(Arrival(message, values[step], None), payload, SIZE, carries=True)
    assert torch.equal(value, values[-1])
    assert torch.equal(correction, values[-1] - values[step])
    return payload.numel()


@pytest.mark.parametrize("wire_format", ["fp32", "bf16", "int8", "int4", "int2"])
def test_learner_gets_differences_only_if_they_are_much_smaller_than_the_fragment(tmp_path, wire_format):
    state, values, _ = merged(tmp_path / "journal", wire_format)
    (tmp_path / step_name(NUM_MERGES)).mkdir()
    prune_journal(tmp_path / "journal", tmp_path, SIZE)
    one = encoded_size(SIZE, wire_format)
    for num_behind in range(1, NUM_MERGES + 1):
        expected = num_behind * one if num_behind * one <= 3 * SIZE else 4 * SIZE
        assert bytes_to_catch_up(state, values, num_behind) == expected
    assert bytes_in_memory(state) == one
    assert len(checkpoints_by_step(tmp_path / "journal")) * one < 4 * SIZE + one


def test_fragment_is_sent_if_a_needed_difference_is_gone(tmp_path):
    state, values, _ = merged(tmp_path, "int4")
    (tmp_path / step_name(NUM_MERGES - 2)).unlink()
    assert [bytes_to_catch_up(state, values, n) for n in (2, 3)] == [2 * encoded_size(SIZE, "int4"), 4 * SIZE]


def test_two_bf16_differences_are_not_read_from_the_journal(tmp_path):
    state, _, _ = merged(tmp_path, "bf16")
    assert state.differences[0].since(ms.Version(1, NUM_MERGES - 2)) is None


def test_learner_catches_up_across_changes_of_the_format(tmp_path):
    formats = ["int2", "int8", "int4"]
    state, values, _ = merged(tmp_path, *formats)
    assert bytes_to_catch_up(state, values, 3) == sum(encoded_size(SIZE, one) for one in formats)


@pytest.mark.parametrize("resumed_with", ["int4", "int2"])
def test_differences_survive_a_restart(tmp_path, resumed_with):
    _, values, entries = merged(tmp_path, "int4")
    state = new_state(resumed_with)
    replay_journal(tmp_path, state, entries)
    state.stamp(0, 2)
    assert [bytes_to_catch_up(state, values, n) for n in (0, 3)] == [0, 3 * encoded_size(SIZE, "int4")]
    assert bytes_in_memory(state) == 0
