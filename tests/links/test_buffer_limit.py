"""A buffer pool returns memory above its limit to the system."""

from contextlib import closing

import pytest

from hf_diloco.links.host.buffers import BufferPool

pytestmark = pytest.mark.fast


def test_only_regions_within_the_limit_are_reused():
    with closing(BufferPool(max_free_bytes=2 << 20)) as pool:
        bursts = []
        for _ in range(2):
            bursts.append({pool.take(1 << 20) for _ in range(4)})
            for buffer in bursts[-1]:
                pool.release(buffer)
    assert len(bursts[0] & bursts[1]) == 2
