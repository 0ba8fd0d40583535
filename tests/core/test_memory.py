"""Tests for allocating fragment buffers."""

import mmap
import re
import weakref

import pytest
import torch

from hf_diloco.core.memory import new_buffer, new_scratch

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("size", [0, 7, 300_001])
@pytest.mark.parametrize("dtype", [torch.float32, torch.uint8])
def test_new_buffer_behaves_like_a_regular_tensor(size, dtype):
    torch.testing.assert_close(new_buffer(size, dtype).fill_(3), torch.full((size,), 3, dtype=dtype))


def test_large_buffer_is_unmapped_when_freed(monkeypatch):
    regions = weakref.WeakSet()

    class Region(mmap.mmap):
        def __init__(self, *args, **kwargs):
            regions.add(self)

    monkeypatch.setattr(mmap, "mmap", Region)
    view = new_buffer(1 << 20).fill_(2)[5:8]
    assert [len(region) for region in regions] == [4 << 20]
    assert view.tolist() == [2, 2, 2]
    del view
    assert not regions


def test_scratch_buffers_are_64_byte_aligned():
    blocks = [new_scratch(size, torch.device("cpu")) for size in range(1, 40)]
    assert [(len(block), block.data_ptr() % 64) for block in blocks] == [(size, 0) for size in range(1, 40)]


@pytest.mark.parametrize("is_inherited", [True, False])
def test_non_inherited_buffer_is_wiped_on_fork(is_inherited):
    buffer = new_buffer(1 << 20, is_inherited=is_inherited)
    with open("/proc/self/smaps", encoding="utf-8") as file:
        regions = re.findall(r"^(\w+)-(\w+) .*?^VmFlags:([^\n]*)", file.read(), re.M | re.S)
    (flags,) = [flags for start, end, flags in regions if int(start, 16) <= buffer.data_ptr() < int(end, 16)]
    assert ("wf" in flags.split()) is not is_inherited  # wipe on fork
