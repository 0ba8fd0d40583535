"""Computes the per-epoch order of a map-style dataset, which is the same on all learners."""

from collections.abc import Callable, Sequence
from functools import partial

import torch
import xxhash

from hf_diloco.protocol.data_records import DataSpec

_MAX_STORED_PERMUTATION = 1 << 22  # examples; larger permutations are computed index by index
_FEISTEL_ROUNDS = 4


def epoch_order(spec: DataSpec, epoch: int, size: int, lengths: Sequence[int] = ()) -> Callable[[int], int]:
    """Return a function that maps a zero-based position in the epoch to an index in the dataset.

    ``size`` is the length of the dataset. ``lengths`` contains the example lengths and is only used to group by length.
    """
    seed = spec.seed + epoch
    generator = torch.Generator().manual_seed(seed)
    if spec.order == "sequential":
        return range(size).__getitem__
    if spec.order == "by_length":
        from transformers.trainer_pt_utils import LengthGroupedSampler

        return list(LengthGroupedSampler(spec.step_size, lengths=list(lengths), generator=generator)).__getitem__
    if size > _MAX_STORED_PERMUTATION:
        return partial(permute, size=size, seed=seed)
    permutation = torch.randperm(size, generator=generator, device="cpu").numpy()  # Trainer's own order
    return lambda offset: int(permutation[offset])


def permute(index: int, *, size: int, seed: int) -> int:
    """Permute ``range(size)`` in constant memory, using a Feistel network with cycle walking."""
    num_bits = ((size - 1).bit_length() + 1) // 2
    mask = (1 << num_bits) - 1
    while True:
        left = index >> num_bits
        right = index & mask
        for number in range(_FEISTEL_ROUNDS):
            key = (right * _FEISTEL_ROUNDS + number).to_bytes(8, "little")
            left, right = right, left ^ (xxhash.xxh64_intdigest(key, seed) & mask)
        index = left << num_bits | right
        if index < size:
            return index
