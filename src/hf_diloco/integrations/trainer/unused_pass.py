"""Keeps Trainer's epoch loop from starting a pass over a dataloader whose batches come from the syncer's leases."""

import inspect
from collections.abc import Callable, Iterator
from typing import Any

from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.learner.data.feed import DataFeed


class UnusedPass:
    """Disarms the ``set_epoch`` and ``iter`` calls with which Trainer begins each of its own epochs.

    Trainer's iterator is never read, but creating it is not harmless. A plain ``DataLoader`` at once calls the
    dataset's ``__iter__`` and starts its workers. They would advance the dataset's epoch counter or rewind its cursor
    while the feed reads it, and enter the barrier that Mosaic Streaming keeps for the workers of all ranks. Trainer's
    epochs are also not those of the run, so its ``set_epoch`` could change the dataset in the middle of a pass.

    Other uses of the dataloader, for example by a callback, are not affected.
    """

    def __init__(self, dataloader: Any, feed: DataFeed, hooks: Hooks) -> None:
        self._dataloader = dataloader
        self._feed = feed
        self.is_starting = False  # between Trainer's on_epoch_begin and its first request for batches
        self._epoch = 0  # of the run
        if not hasattr(dataloader, "__dict__"):  # a list of batches
            return
        if hasattr(dataloader, "set_epoch"):
            hooks.override(dataloader, "set_epoch", self._set_epoch)
        iterate = getattr(type(dataloader), "__iter__", None)
        # A generator, as in Accelerate's dataloaders, does nothing until it is read.
        if iterate is not None and not inspect.isgeneratorfunction(inspect.unwrap(iterate)):
            hooks.override(type(dataloader), "__iter__", self._iterate)

    def _set_epoch(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        if not self.is_starting:
            original(*args, **kwargs)
        elif self._feed.spec.order != "stream":  # the reader of a stream makes this call when it starts a pass
            if self._feed.next_epoch >= 0:
                self._epoch = self._feed.next_epoch
            original(self._epoch)

    def _iterate(self, original: Any) -> Iterator[Any]:
        return iter(()) if self.is_starting and original.__self__ is self._dataloader else original()
