"""Tests where the copies of lagging learners are kept."""

from types import SimpleNamespace

import pytest
import torch

from hf_diloco import cgroups
from hf_diloco.protocol.messages import Version
from hf_diloco.storage.global_model import copies, spare_memory
from hf_diloco.storage.global_model.copies import HeldCopies
from hf_diloco.syncer.shards.capacity import memory_limit_bytes

pytestmark = pytest.mark.fast

FIRST, SECOND = Version(1, 1), Version(1, 2)
VALUE = torch.arange(8.0)


@pytest.mark.parametrize(
    ("prefers_memory", "spare_bytes", "is_on_disk"), [(True, 32, False), (True, 31, True), (False, 32, True)]
)
def test_copy_stays_in_memory_if_it_fits(tmp_path, monkeypatch, prefers_memory, spare_bytes, is_on_disk):
    monkeypatch.setattr(copies, "spare_memory_bytes", lambda: spare_bytes)
    held, successor = HeldCopies(tmp_path, prefers_memory=prefers_memory), HeldCopies(tmp_path)
    published = VALUE.clone()
    for learner_id in (0, 1):
        held.save(0, learner_id, published, FIRST)
    published += 1
    held.keep_only(0, [1])
    assert held.load(0, 0, FIRST) is held.load(0, 1, SECOND) is None
    assert torch.equal(held.load(0, 1, FIRST), VALUE)
    assert (successor.load(0, 1, FIRST) is not None) == is_on_disk
    held.flush()
    assert torch.equal(successor.load(0, 1, FIRST), VALUE)


@pytest.mark.parametrize("spare_bytes", [[32, 0], [0, 32]])
def test_copy_that_moves_leaves_no_outdated_one(tmp_path, monkeypatch, spare_bytes):
    monkeypatch.setattr(copies, "spare_memory_bytes", iter(spare_bytes).__next__)
    held = HeldCopies(tmp_path, prefers_memory=True)
    held.save(0, 1, -VALUE, FIRST)
    held.save(0, 1, VALUE, SECOND)
    assert torch.equal(held.load(0, 1, SECOND), VALUE)
    assert HeldCopies(tmp_path).load(0, 1, FIRST) is None


@pytest.mark.parametrize(
    ("group", "limit_file", "limit", "statistics", "expected"),
    [
        ("0::/job/step", "job/memory.max", "max", "", 650),
        ("0::/job/step", "job/memory.max", "400", "anon 100\nfile 290\nshmem 10\n", 190),
        ("4:memory:/docker/a", "memory/memory.limit_in_bytes", "400", "total_rss 350\ntotal_cache 50\n", -50),
    ],
)
def test_spare_memory_respects_control_groups(tmp_path, monkeypatch, group, limit_file, limit, statistics, expected):
    monkeypatch.setattr("psutil.virtual_memory", lambda: SimpleNamespace(total=1000, available=900))
    monkeypatch.setattr(cgroups, "_OWN_GROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(cgroups, "_GROUPS_ROOT", tmp_path)
    (tmp_path / "cgroup").write_text(f"1:cpu:/\n{group}\n")
    path = tmp_path / limit_file
    path.parent.mkdir()
    path.write_text(limit)
    path.with_name("memory.stat").write_text(statistics)
    assert spare_memory.spare_memory_bytes() == expected
    assert memory_limit_bytes() == (1000 if limit == "max" else 400)
