"""Makes the dataloader of an Accelerate loop yield distributed data."""

from __future__ import annotations

import copy
import logging
from collections.abc import Iterator
from itertools import count, cycle, islice
from typing import Any

import torch
from accelerate import skip_first_batches

from hf_diloco.data.readers import Batch
from hf_diloco.integrations.shared.membership import Membership

logger = logging.getLogger(__name__)

# Accelerate's dataloaders hide their class behind a read-only property.
_set_class = vars(object)["__class__"].__set__


class LoopData:
    """Redirects ``for batch in dataloader`` to the learner's feed until it is closed.

    In a run by epochs, one loop over the dataloader yields this learner's part of one epoch of the run. In a run by
    steps it yields as many batches as it does without a run, so that the script reaches the steps it planned.

    The feed resumes in place, so a script that skips batches on resume must not move it. ``skip_first_batches`` only
    shortens the next loop. Until its first step, a resumed loop receives the batches of that step over and over.

    Args:
        accelerator: The learner's accelerator.
        dataloader: The prepared training dataloader.
        member: The learner's membership in a run that distributes data.
    """

    def __init__(self, accelerator: Any, dataloader: Any, member: Membership) -> None:
        assert member.feed is not None
        self._loader = dataloader
        self._member = member
        self._feed = member.feed
        self._kind = type(dataloader)
        self._epoch = 0
        self._accelerator = accelerator
        self._num_skipped = 0
        accelerator.skip_first_batches = self._skip_first_batches
        self._first_step: Iterator[Batch] | None = None
        self._num_trained = 0  # batches
        if member.learner.global_step and not member.is_by_epochs:
            self._first_step = cycle(islice(iter(member.next_batch, None), accelerator.gradient_accumulation_steps))

        def iterate(loader: Any) -> Iterator[Any]:
            is_training = torch.is_grad_enabled()  # else the script evaluates on its training set
            return self._batches() if is_training else self._kind.__iter__(loader)

        _set_class(dataloader, type(self._kind.__name__, (self._kind,), {"__iter__": iterate}))

    def after_batch(self, *, has_stepped: bool) -> None:
        """Note that the loop has trained on a batch. Warns if the first one did not come from the dataloader."""
        self._num_trained += 1
        if has_stepped or self._num_trained >= self._accelerator.gradient_accumulation_steps:
            self._first_step = None
        if self._num_trained == 1 and not self._feed.has_read:
            logger.warning(
                "%s The loop is not reading the dataloader given to DiLoCo, so its batches are not distributed or "
                "counted. Iterate over that dataloader inside the `with` block.",
                self._member,
            )

    def close(self) -> None:
        """Give the dataloader its own batches again."""
        _set_class(self._loader, self._kind)
        vars(self._accelerator).pop("skip_first_batches", None)

    def _skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        if dataloader is not self._loader:
            return skip_first_batches(dataloader, num_batches)
        self._num_skipped = num_batches
        return dataloader

    def _next_batch(self) -> Batch | None:
        if self._first_step is None or self._member.has_ended:
            return self._member.next_batch()
        batch = next(self._first_step, None)
        return batch and batch._replace(inputs=copy.copy(batch.inputs))  # the loop may pop its labels

    def _batches(self) -> Iterator[Any]:
        loader = self._loader
        feed = self._feed
        is_by_epochs = self._member.is_by_epochs
        self._epoch = max(self._epoch, feed.next_epoch)
        first = self._num_skipped + 1
        self._num_skipped = 0
        loader.begin()
        try:
            for number in count(first):
                if (batch := self._next_batch()) is None:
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
