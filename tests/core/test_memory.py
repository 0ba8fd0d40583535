"""Tests for allocating fragment buffers."""

import mmap
import re
import weakref
from functools import partial

import pytest
import torch

from hf_diloco.core.memory import BufferRecycler, new_buffer, new_scratch

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("size", [0, 7, 300_001])
@pytest.mark.parametrize("dtype", [torch.float32, torch.uint8])
def test_new_buffer_behaves_like_a_regular_tensor(size, dtype):
    torch.testing.assert_close(new_buffer(size, dtype).fill_(3), torch.full((size,), 3, dtype=dtype))


@pytest.fixture
def regions(monkeypatch):
    """The memory maps that were created during the test and still exist."""
    regions = weakref.WeakSet()

    class Region(mmap.mmap):
        def __init__(self, *args, **kwargs):
            regions.add(self)

    monkeypatch.setattr(mmap, "mmap", Region)
    return regions


def test_large_buffer_is_unmapped_when_freed(regions):
    view = new_buffer(1 << 20).fill_(2)[5:8]
    assert [len(region) for region in regions] == [4 << 20]
    assert view.tolist() == [2, 2, 2]
    del view
    assert not regions


def test_recycler_reuses_memory_only_after_the_last_view_is_freed():
    recycler = BufferRecycler(max_spares=2)
    view = recycler.allocate(1 << 20).fill_(1)[:3].numpy()
    address = view.ctypes.data
    other = recycler.allocate(1 << 20).fill_(2)
    assert view.tolist() == [1, 1, 1]
    del view
    reused = recycler.allocate(1 << 20)
    assert (reused.data_ptr(), reused[-1], other[-1]) == (address, 1, 2)


def test_recycled_buffer_keeps_only_the_pages_it_needs(regions):
    recycler = BufferRecycler(max_spares=1)
    recycler.allocate(1 << 19).fill_(1)
    recycler.allocate(1 << 20).fill_(2)  # does not fit the spare buffer
    assert recycler.allocate(300_001).tolist() == [2] * 300_001
    assert [len(region) for region in regions] == [4 << 20]
    assert recycler.allocate(1 << 20)[-1] == 0


def test_recycler_limits_and_releases_spare_buffers(regions):
    recycler = BufferRecycler(max_spares=2)
    buffers = [recycler.allocate(1 << 20) for _ in range(5)]
    del buffers[1:]
    assert len(regions) == 3
    recycler.clear()
    assert len(regions) == 1
    del buffers
    assert not regions


def test_scratch_buffers_are_64_byte_aligned():
    blocks = [new_scratch(size, torch.device("cpu")) for size in range(1, 40)]
    assert [(len(block), block.data_ptr() % 64) for block in blocks] == [(size, 0) for size in range(1, 40)]


@pytest.mark.parametrize(
    ("allocate", "is_inherited"),
    [(new_buffer, True), (partial(new_buffer, is_inherited=False), False), (BufferRecycler(0).allocate, False)],
    ids=["default", "not inherited", "recycled"],
)
def test_non_inherited_buffer_is_wiped_on_fork(allocate, is_inherited):
    buffer = allocate(1 << 20)
    with open("/proc/self/smaps", encoding="utf-8") as file:
        regions = re.findall(r"^(\w+)-(\w+) .*?^VmFlags:([^\n]*)", file.read(), re.M | re.S)
    (flags,) = [flags for start, end, flags in regions if int(start, 16) <= buffer.data_ptr() < int(end, 16)]
    assert ("wf" in flags.split()) is not is_inherited  # wipe on fork
