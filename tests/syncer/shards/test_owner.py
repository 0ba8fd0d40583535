"""Tests that a fragment owner only reports merges once they are on disk, and only checkpoints committed merges."""

import errno
import threading

import pytest
import torch
from support.children import DEADLINE_SECONDS, wait_until

from hf_diloco import SyncerConfig
from hf_diloco.algorithm.codec import encode
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.storage import journal
from hf_diloco.storage.files import NotWrittenError, lacks_room
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.syncer.shards import owner as owner_module

pytestmark = pytest.mark.fast

FIRST, SECOND = ms.Version(1, 0), ms.Version(1, 1)


@pytest.fixture
def owner(tmp_path):
    state = GlobalState(FragmentLayout.build({"a": (8,), "b": (8,)}, 2), SyncerConfig())
    owner = owner_module.FragmentOwner(state, journal.Journal(tmp_path, overlap=True))
    owner.journal.begin(0)
    yield owner
    owner.close()


def merge(owner, index):
    update = ms.Update(
        round=ms.RoundId(1, index),
        fragment_index=index,
        update_id=f"a/{index}",
        steps=1,
        tokens=1,
        anchor=FIRST,
        wire_format="fp32",
        held_seconds=0.0,
    )
    arrived = owner.receive(0, update, encode(torch.full((8,), index + 1.0), "fp32"))
    owner.handle(sm.AddUpdate(arrived.ticket, 1.0, stale_anchor=False))
    owner.handle(sm.Merge(update.round, index, SECOND, {0: update.update_id}))


def test_journal_sync_does_not_block_next_merge(owner, monkeypatch):
    disk = threading.Event()
    monkeypatch.setattr(journal, "_OVERLAP_FROM_BYTES", 0)
    monkeypatch.setattr(journal.os, "fdatasync", lambda _file: disk.wait(DEADLINE_SECONDS))
    merge(owner, 0)
    merge(owner, 1)
    before_sync = list(owner.state.versions), owner.poll()
    disk.set()
    owner.journal.close()
    assert before_sync == ([SECOND, SECOND], [])
    assert [report.digest for report in owner.poll()] == owner.state.digests


def test_checkpoint_blocks_only_the_fragment_being_written(owner):
    with owner.state.gate.reading(0):
        merge(owner, 0)
        merge(owner, 1)
        assert [report.round.number for report in owner.poll()] == [1]
        assert not owner.state.published[0].any()
    assert [report.round.number for report in owner.poll()] == [0]


def test_checkpoint_excludes_uncommitted_merges(owner):
    merge(owner, 0)
    merge(owner, 1)
    owner.handle(sm.Commit(1))
    owner.close()
    assert owner.state.save_fragment(1).version == SECOND
    with pytest.raises(DiLoCoError, match="cancelled during a merge of fragment 0"):
        owner.state.save_fragment(0)


def test_evicted_delta_is_read_from_journal_or_replaced_by_full_fragment(owner, monkeypatch, tmp_path):
    monkeypatch.setattr(owner_module, "MERGE_CACHE_BYTES", 0)
    publication = ms.Publication(fragment_index=0, version=SECOND, base=FIRST, merged_updates=(), closed_round=None)
    merge(owner, 0)
    _, difference = owner.state.fill(publication)
    owner.poll()
    merge(owner, 1)
    assert torch.equal(owner.state.fill(publication)[1], difference)
    (tmp_path / "step-00000000").unlink()
    filled, payload = owner.state.fill(publication)
    assert filled.base is None
    assert torch.equal(payload.view(torch.float32), owner.state.published[0])


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EIO])
@pytest.mark.parametrize("overlap_from_bytes", [0, 1 << 20])
def test_merge_is_reported_only_after_a_failed_sync_is_repeated(owner, monkeypatch, code, overlap_from_bytes):
    is_repaired = threading.Event()

    def sync(_file):
        if not is_repaired.is_set():
            raise OSError(code, "the sync has failed")

    monkeypatch.setattr(owner_module, "RETRY_SECONDS", 0)
    monkeypatch.setattr(journal, "_OVERLAP_FROM_BYTES", overlap_from_bytes)
    monkeypatch.setattr(journal.os, "fdatasync", sync)
    merge(owner, 0)
    wait_until(lambda: owner.poll() or owner.journal_error, "the failure")
    assert lacks_room(owner.journal_error) == (code == errno.ENOSPC)
    assert owner.poll() == []
    with pytest.raises(NotWrittenError, match="cancelled during a merge of fragment 0"):
        owner.state.save_fragment(0)
    is_repaired.set()
    (report,) = wait_until(owner.poll, "the merge")
    assert (owner.journal_error, report.place[1]) == (None, 0)
    assert torch.equal(owner.journal.read(report.place, report.num_bytes), owner.state.differences[0].newest())
