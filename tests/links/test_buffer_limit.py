"""Tests that the buffer pool frees memory above its limit."""

from contextlib import closing

import pytest

from hf_diloco.links.host.buffers import BufferPool

pytestmark = pytest.mark.fast


def test_pool_reuses_buffers_only_up_to_its_limit():
    with closing(BufferPool(max_free_bytes=2 << 20)) as pool:
        bursts = []
        for _ in range(2):
            bursts.append({pool.take(1 << 20) for _ in range(4)})
            for buffer in bursts[-1]:
                pool.release(buffer)
    assert len(bursts[0] & bursts[1]) == 2
