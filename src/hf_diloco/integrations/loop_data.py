"""Makes the dataloader of an Accelerate loop yield distributed data."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from itertools import count
from typing import Any

import torch

from hf_diloco.integrations.membership import Membership

logger = logging.getLogger(__name__)

# Accelerate's dataloaders hide their class behind a read-only property.
_set_class = vars(object)["__class__"].__set__


class LoopData:
    """Redirects ``for batch in dataloader`` to the learner's feed until it is closed.

    In a run by epochs, one loop over the dataloader yields this learner's part of one epoch of the run. In a run by
    steps it yields as many batches as it does without a run, so that the script reaches the steps it planned.

    Args:
        dataloader: The prepared training dataloader.
        member: The learner's membership in a run that distributes data.
    """

    def __init__(self, dataloader: Any, member: Membership) -> None:
        assert member.feed is not None
        self._loader, self._member, self._feed = dataloader, member, member.feed
        self._kind, self._epoch = type(dataloader), 0
        self._is_checked = False

        def iterate(loader: Any) -> Iterator[Any]:
            is_training = torch.is_grad_enabled()  # else the script evaluates on its training set
            return self._batches() if is_training else self._kind.__iter__(loader)

        _set_class(dataloader, type(self._kind.__name__, (self._kind,), {"__iter__": iterate}))

    def check_in_use(self) -> None:
        """Warn if the first optimizer step did not use the dataloader."""
        if not self._is_checked and not self._feed.has_read:
            logger.warning(
                "%s The loop is not reading the dataloader given to DiLoCo, so its batches are not distributed or "
                "counted. Iterate over that dataloader inside the `with` block, without skip_first_batches.",
                self._member,
            )
        self._is_checked = True

    def close(self) -> None:
        """Give the dataloader its own batches again."""
        _set_class(self._loader, self._kind)

    def _batches(self) -> Iterator[Any]:
        loader, feed, is_by_epochs = self._loader, self._feed, self._member.is_by_epochs
        self._epoch = max(self._epoch, feed.next_epoch)
        loader.begin()
        try:
            for number in count(1):
                if (batch := self._member.next_batch()) is None:
                    return
                if is_by_epochs:
                    is_last = feed.is_at_break
                elif feed.spec.order == "stream":
                    is_last = feed.is_at_break and (number + 1) * feed.source.batch_size > feed.epoch_size(batch)
                else:
                    is_last = number >= len(loader)
                loader.end_of_dataloader = is_last  # accelerator.accumulate then completes the step
                yield batch.inputs
                if feed.next_epoch > self._epoch if is_by_epochs else is_last:
                    return
        finally:
            loader.end()
