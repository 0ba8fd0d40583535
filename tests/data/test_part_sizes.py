"""Tests the sizes into which a learner cuts a divided batch."""

from itertools import accumulate, cycle
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hf_diloco.algorithm.part_sizes import part_sizes
from hf_diloco.data.readers.batch import BatchSizes
from hf_diloco.protocol.schedule import StepSpec

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(
    ("device_batch", "sizes"), [(1, [1]), (2, [2]), (3, [2, 3]), (10, [2, 4, 6, 10]), (32, [2, 4, 8, 16, 32])]
)
def test_sizes_are_the_even_halves_of_the_batch(device_batch, sizes):
    assert part_sizes(device_batch) == sizes


@given(st.integers(3, 256), st.integers(1, 8), st.floats(0, 1))
def test_learner_has_two_sizes_at_most_and_keeps_its_share(device_batch, num_ranks, share):
    sizes = BatchSizes(device_batch * num_ranks, num_ranks)
    sizes.follow(share)
    taken = [sizes.take().size / num_ranks for _ in range(100)]
    assert len(set(taken)) <= 2
    assert all(size == device_batch or (size >= 2 and size % 2 == 0) for size in taken)
    mean = max(share * device_batch, 2)
    assert all(abs(total - step * mean) <= mean / 2 + 0.01 for step, total in enumerate(accumulate(taken), 1))
    # The syncer leases data and waits for steps by the same sizes.
    step = StepSpec(device_batch * num_ranks, device_batch=device_batch, divides_batch=True)
    units, unit_size = step.units_around(share), device_batch / step.num_units(share)
    assert set(taken) <= {units.smallest * unit_size, units.largest * unit_size}


@pytest.mark.parametrize("num_learners", [2, 4, 8, 16])
def test_power_of_two_learners_have_one_size(num_learners):
    sizes = BatchSizes(32, 1)
    sizes.follow(1 / num_learners)
    assert {sizes.take().size for _ in range(100)} == {32 // num_learners}


@pytest.mark.parametrize(
    ("shares", "num_ranks", "num_left", "size"),
    [([1], 1, 1, 1), ([0.5], 1, 1, 2), ([0.5], 1, 2, 2), ([0.5], 1, 3, 4), ([0.5], 3, 2, 2), ([0.5, 1], 1, 1, 2)],
)
def test_rest_of_an_epoch_is_padded_to_an_even_size_once_batches_are_divided(shares, num_ranks, num_left, size):
    sizes = BatchSizes(16 * num_ranks, num_ranks)
    for share in shares:
        sizes.follow(share)
    cut, rest = sizes.take(), list(range(num_left))
    sources = [SimpleNamespace(rank=rank, num_ranks=num_ranks, drop_last=False) for rank in range(num_ranks)]
    parts = [cut.own_part(source, rest, cycle([-1])) for source in sources]
    assert {(len(own), num_padded) for own, num_padded in parts} == {(size, size * num_ranks - num_left)}
    assert [example for own, _ in parts for example in own if example >= 0] == rest
