"""Presents any iterable of batches as an iterable dataset."""

from collections.abc import Iterator
from typing import Any

from torch.utils.data import IterableDataset


class BatchStream(IterableDataset[Any]):
    """An iterable dataset whose examples are the batches of a dataloader."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader

    def __iter__(self) -> Iterator[Any]:
        batches: Iterator[Any] = iter(self.loader)
        return batches

    def set_epoch(self, epoch: int) -> None:
        """Pass the epoch on to the dataloader, if it takes one."""
        if hasattr(self.loader, "set_epoch"):
            self.loader.set_epoch(epoch)


class _SizedBatchStream(BatchStream):
    def __len__(self) -> int:
        return len(self.loader)


def as_stream(loader: Any) -> BatchStream:
    """Wrap a dataloader. The result has a length if the dataloader has one."""
    try:
        len(loader)
    except TypeError:
        return BatchStream(loader)
    return _SizedBatchStream(loader)
