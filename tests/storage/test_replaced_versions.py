"""Tests the copies with which a shard corrects the outdated distance of a diverged learner."""

from unittest.mock import Mock

import pytest
import torch

from hf_diloco import SyncerConfig
from hf_diloco.algorithm.codec import encode
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.storage.global_model import copy_files, replaced
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.syncer.merge.merging import MergeExecutor

pytestmark = pytest.mark.fast

ANCHOR = ms.Version(1, 0)
KEEP, CORRECT = ms.Rebase(kept=(ANCHOR,)), ms.Rebase(weights=((ANCHOR, 1.0),))


def new_state(directory):
    return GlobalState(FragmentLayout.build({"a": (8,)}, 1), SyncerConfig(wire_format="fp32"), directory=directory)


def average_in(state, value, share, rebase):
    """Merge a model whose distance was measured from the initial zeros."""
    step = state.versions[0].outer_step + 1
    update = ms.Update(
        round=ms.RoundId(1, step),
        fragment_index=0,
        update_id="a",
        steps=1,
        tokens=1,
        anchor=ANCHOR,
        wire_format="fp32",
        held_seconds=0.0,
        diverged_at=0,
    )
    executor = MergeExecutor(state)
    executor.add(executor.check(update, encode(torch.full((8,), -value), "fp32")), 1.0, stale_anchor=step > 1)
    executor.merge(sm.Merge(update.round, 0, ms.Version(1, step), {0: "a"}, ms.Shares(1, 0.0, share), rebase=rebase))


def files(directory):
    return list(directory.rglob("replaced-*"))


@pytest.mark.parametrize(("spare_bytes", "num_files"), [(32, 0), (31, 1)])
def test_copy_is_kept_in_memory_or_on_disk_until_it_is_used(tmp_path, monkeypatch, spare_bytes, num_files):
    monkeypatch.setattr(replaced, "spare_memory_bytes", lambda: spare_bytes)
    state = new_state(tmp_path)
    average_in(state, 2.0, 1.0, KEEP)
    assert len(files(tmp_path)) == num_files
    average_in(state, 4.0, 0.5, CORRECT)
    assert state.published[0].tolist() == [3.0] * 8
    assert state.replaced.load(0, ANCHOR) is None
    assert not files(tmp_path)


def test_copy_stays_in_memory_if_the_disk_is_full(tmp_path, monkeypatch):
    monkeypatch.setattr(replaced, "spare_memory_bytes", lambda: 0)
    monkeypatch.setattr(copy_files, "save_file", Mock(side_effect=OSError("No space left on device")))
    state = new_state(tmp_path)
    average_in(state, 2.0, 1.0, KEEP)
    average_in(state, 4.0, 0.5, CORRECT)
    assert state.published[0].tolist() == [3.0] * 8


def test_damaged_copy_fails_the_merge_before_it_changes_the_model(tmp_path, monkeypatch):
    monkeypatch.setattr(replaced, "spare_memory_bytes", lambda: 0)
    state = new_state(tmp_path)
    average_in(state, 2.0, 1.0, KEEP)
    files(tmp_path)[0].write_bytes(b"damaged")
    with pytest.raises(DiLoCoError, match="resume the run"):
        average_in(state, 4.0, 0.5, CORRECT)
    assert state.published[0].tolist() == [2.0] * 8


def test_next_process_deletes_the_files(tmp_path, monkeypatch):
    monkeypatch.setattr(replaced, "spare_memory_bytes", lambda: 0)
    average_in(new_state(tmp_path), 2.0, 1.0, KEEP)
    assert files(tmp_path)
    average_in(new_state(tmp_path), 2.0, 1.0, None)
    assert not files(tmp_path)
