"""Partitions a PyTorch ``IterableDataset``, by the position or by the content of its examples.

With `by_content=True`, the ranks of a learner get only roughly equal numbers of examples. An epoch ends when the first
rank runs out. The others leave out their remaining examples, which coverage does not count as unread.
"""

from collections.abc import Iterator, Mapping
from itertools import compress
from typing import Any

import xxhash
from torch.utils.data import IterableDataset

from hf_diloco.data.partition.assignment import shard_mask
from hf_diloco.data.sources.dataset_state import parts_of
from hf_diloco.data.sources.fingerprint import content_of

_KEY_COLUMN = "__key__"  # names a sample in the WebDataset format, and survives decoding and augmentation


class IterablePartition(IterableDataset[Any]):
    """One partition of an iterable dataset.

    Attributes:
        by_content: Whether a hash of each example selects its partition. Otherwise its position does, which needs the
            same order on all learners. None means by position, unless the order is found to differ between reads.
    """

    def __init__(self, dataset: IterableDataset[Any], num_partitions: int, index: int, by_content: bool | None) -> None:
        self.dataset = dataset
        self.by_content = by_content
        self._num_partitions = num_partitions
        self._index = index

    def __iter__(self) -> Iterator[Any]:
        if self.by_content:
            return filter(self._has_content, self.dataset)
        return compress(self.dataset, shard_mask(self._num_partitions, self._index))

    def _has_content(self, example: Any) -> bool:
        identity = example.get(_KEY_COLUMN, example) if isinstance(example, Mapping) else example
        return xxhash.xxh3_64_intdigest(content_of(identity)) % self._num_partitions == self._index


def use_content_by_default(dataset: Any) -> None:
    """Make the partitions inside a dataset select by content, unless the script has chosen otherwise."""
    for part in parts_of(dataset):
        if isinstance(part, IterablePartition) and part.by_content is None:
            part.by_content = True


def selects_by_content(dataset: Any) -> bool:
    """Return whether a dataset contains a partition by content, which keeps unequally many examples on each rank."""
    return any(isinstance(part, IterablePartition) and part.by_content for part in parts_of(dataset))
