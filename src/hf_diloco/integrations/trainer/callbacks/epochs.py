"""Reports epochs to Trainer callbacks based on the combined progress of all learners."""

import math
from collections.abc import Iterator
from contextlib import contextmanager

from transformers import Trainer

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.trainer.callbacks.own_code import handles
from hf_diloco.learner.randomness import same_draws


class RunEpochs:
    """Says what ``state.epoch`` is and when an epoch ends, in a run that distributes its data.

    Trainer only counts local batches, while the run may complete several epochs during a single local step. In a
    run by epochs, an epoch ends at the same step as on one machine.
    """

    def __init__(self, member: Membership, first_step: int) -> None:
        assert member.data.epoch_tracker is not None
        assert member.feed is not None
        self._member = member
        self._progress = member.data.epoch_tracker
        self._feed = member.feed
        self._spec = member.feed.spec
        self.follows_count = member.position.is_by_epochs and member.position.shares_steps
        self.epoch = self._progress.first_epoch
        if self.follows_count:
            self.epoch = max(self.epoch, float(self._num_complete(first_step)))
        self.num_ended = self._num_complete(first_step) if self.follows_count else int(self.epoch)
        self.is_open = False  # on_epoch_begin was sent, and on_epoch_end was not

    def after_step(self, own_epoch: float) -> float:
        """Return ``state.epoch``, which does not pass an epoch whose ``on_epoch_end`` has not been sent yet."""
        if self._spec.epoch_size is None:  # for a stream without a length, only Trainer knows the fraction
            self.epoch = max(self.epoch, min(own_epoch, self._progress.epoch + 1))
        self.epoch = max(self.epoch, self._progress.epoch)
        return min(self.epoch, self.num_ended + 1)

    def next_end(self, shown_epoch: float, step: int, *, is_stopping: bool) -> float | None:
        """Return the ``state.epoch`` of the next ``on_epoch_end``, or None if none is due."""
        num_complete = self._num_complete(step)
        self.epoch = max(self.epoch, self._progress.epoch, float(num_complete))
        if not is_stopping:
            if self._spec.num_epochs is not None:  # the last epoch ends with the run: lost work may still be repeated
                num_complete = min(num_complete, math.ceil(self._spec.num_epochs) - 1)
            return self.num_ended + 1 if self.num_ended < num_complete else None
        is_behind = self._member.holds_global and shown_epoch < self.epoch
        return min(self.num_ended + 1, self.epoch) if self.is_open or is_behind else None

    @contextmanager
    def preparing_data(self, trainer: Trainer, event: str) -> Iterator[None]:
        """Surround an epoch's event, in which a callback may draw the next examples.

        It gets the same random numbers on all learners, as it does on all ranks of plain training.
        """
        callbacks = trainer.callback_handler.callbacks
        if not any(handles(callback, "on_epoch_begin", "on_epoch_end") for callback in callbacks):
            yield
            return
        with same_draws(trainer.args.seed, event, self.num_ended):
            yield
        self._feed.follow_prepared_epoch(self.num_ended)

    def _num_complete(self, step: int) -> int:
        spec = self._spec
        if not (self.follows_count and spec.epoch_size):
            return int(self._progress.epoch)
        # This script's batch may differ from the recipe's.
        num_own_steps = step * spec.steps_until(spec.limit) // self._member.position.num_run_steps
        return num_own_steps // spec.steps_until(spec.epoch_size)
