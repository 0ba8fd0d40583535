"""Supplies a Trainer with the batches that the syncer assigns to this learner."""

import sys
import weakref
from collections import deque
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from accelerate.data_loader import DataLoaderDispatcher
from accelerate.utils.memory import should_reduce_batch_size
from transformers import Trainer

from hf_diloco.data.partition.iterables import selects_by_content
from hf_diloco.data.readers.batch import Batch
from hf_diloco.data.sources.inspection import source_of
from hf_diloco.data.sources.source import Source
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.integrations.shared.position import resumed
from hf_diloco.integrations.trainer.accumulation import DividedLoss
from hf_diloco.integrations.trainer.saving.checkpoints import saved_position
from hf_diloco.integrations.trainer.sequence_parallel import own_part, whole_batches
from hf_diloco.protocol.learner.step_budget import StepBudget
from hf_diloco.protocol.schedule import BatchCounter, Schedule


def trainer_source(trainer: Trainer, dataloader: Any, group: dist.ProcessGroup | None = None) -> Source:
    """Wrap a Trainer's training data in a ``Source`` at the start of ``train()``, so that it can be distributed.

    Raises:
        NotDistributableError: The Trainer's data loading cannot be distributed across learners.
        ConfigError: The training dataloader is empty.
    """
    args = trainer.args
    state = trainer.state
    is_default = getattr(trainer.get_train_dataloader, "__func__", None) is Trainer.get_train_dataloader
    stream = trainer.train_dataset if is_default else None
    dataloader = whole_batches(trainer, dataloader)
    source = source_of(dataloader, trainer.accelerator, args.gradient_accumulation_steps, stream, group=group)
    num_epochs = float(args.num_train_epochs) if args.max_steps <= 0 else None
    starts_over = args.ignore_data_skip and num_epochs is None
    saved = {} if starts_over else {"epochs_done": state.epoch, **saved_position(state)}
    return resumed(source, saved, num_epochs)


def may_run_out_unevenly(trainer: Trainer, dataloader: Any) -> bool:
    """Return whether the ranks each read a partition by content, which gives them different numbers of batches."""
    is_read_by_each = trainer.args.world_size > 1 and not isinstance(dataloader, DataLoaderDispatcher)
    return is_read_by_each and selects_by_content(getattr(dataloader, "dataset", dataloader))


class UnboundedEpochs(int):
    """Lifts the limit of Trainer's epoch loop, but is printed as the requested number of epochs in logs.

    A learner reads only part of each epoch and may have to repeat lost work, so it may need more iterations of the
    epoch loop than requested. Training still stops at ``state.max_steps``, or when ``DiLoCoCallback`` stops it.
    """

    requested: int

    def __new__(cls, requested: int) -> UnboundedEpochs:
        """Return the largest number of epochs, or 0 if none are requested."""
        self = super().__new__(cls, sys.maxsize if requested else 0)
        self.requested = requested
        return self

    def __format__(self, spec: str) -> str:
        return format(self.requested, spec)


class _NoBatch(dict[str, Any]):
    """An empty batch used as padding, because Trainer expects a fixed number of batches per optimizer step."""


class TrainerData:
    """Replaces the batches of one ``train()`` call with the batches that the syncer assigns to this learner.

    Args:
        trainer: The Trainer. Create this object during its ``on_train_begin`` event.
        member: The learner's ``Membership``. The run must use data distribution.
        hooks: The overrides of this ``train()`` call.
        ends_epochs: Whether to end the Trainer's current epoch when the assigned data reaches a new epoch.
    """

    def __init__(self, trainer: Trainer, member: Membership, hooks: Hooks, *, ends_epochs: bool) -> None:
        assert member.feed is not None
        self._trainer: Trainer = weakref.proxy(trainer)
        self._member = member
        self._feed = member.feed
        self._ends_epochs = ends_epochs
        self._epoch = self._feed.next_epoch
        self._num_batches = 0
        self._untrained: deque[Batch] = deque()
        self._has_stepped = False
        self._num_own_steps = trainer.args.max_steps if trainer.args.max_steps > 0 else trainer.state.max_steps
        self._batch_counter = BatchCounter()
        self._loss = DividedLoss(trainer, member.division, hooks)
        self._num_taken_steps = trainer.state.global_step
        self._first_accumulation = int(trainer.args.gradient_accumulation_steps)

    def after_step(self) -> bool:
        """Return whether Trainer must begin a new epoch, so that it still ends each with a short step."""
        self._num_taken_steps += 1
        self._has_stepped = True
        previous, self._epoch = self._epoch, max(self._epoch, self._feed.next_epoch)
        return self._ends_epochs and self._epoch > previous

    def _schedule(self) -> Schedule:
        schedule, position = self._member.learner.schedule, self._member.position
        if self._ends_epochs or not position.has_script_length:
            return schedule
        # After `add_callback`, Trainer's epoch loop keeps its limit, so its steps are counted like those of any loop.
        budget = StepBudget(self._num_own_steps, self._num_taken_steps)
        budget.has_longer_steps = False
        return schedule._replace(batch_share=min(budget.share_with_reserve(schedule, position.share), 1.0))

    def batches(self, original: Callable[..., Any], num_batches: int, *args: Any, **kwargs: Any) -> Any:
        """Call ``get_batch_samples`` on the assigned batches. There are none if the run has no data left."""
        member, schedule = self._member, self._schedule()
        accumulation = int(self._trainer.args.gradient_accumulation_steps)
        if member.position.counts_recipe_steps:
            self._feed.step_growth = accumulation / self._first_accumulation
        step = member.division.step
        num_parts = accumulation if step.num_parts > 1 or self._first_accumulation == 1 else 1
        is_ready = self._has_stepped or not step.may_shrink
        member.division.follow(member.learner, self._feed, schedule.batch_share, num_parts, is_ready=is_ready)
        num_wanted, mean_batches = num_batches, float(accumulation)
        if schedule.batch_share < 1 and num_parts > 1:
            num_wanted = min(self._batch_counter.take(schedule, accumulation), num_batches)
            mean_batches = schedule.mean_part(accumulation)
        batches: list[Batch] = []
        while len(batches) < num_wanted and not (batches and self._feed.is_at_break):
            if (batch := member.next_batch()) is None:
                return [], None
            batches.append(batch._replace(inputs=own_part(self._trainer, batch.inputs)))
        inputs, num_items = original((batch.inputs for batch in batches), len(batches), *args, **kwargs)
        self._untrained = deque(batches)
        self._num_batches, num_items = self._loss.begin_step(batches, num_items, mean_batches)
        # Put the padding first, because only the last backward pass of a step reduces the gradients across ranks.
        return [_empty_like(inputs[0]) for _ in range(num_batches - len(inputs))] + inputs, num_items

    def training_step(self, original: Callable[..., Any], model: Any, inputs: Any, *args: Any, **kwargs: Any) -> Any:
        """Train on a batch unless it is padding, and return its part of the loss to log."""
        self._trainer.current_gradient_accumulation_steps = self._num_batches
        if isinstance(inputs, _NoBatch):
            return torch.zeros((), device=self._trainer.args.device)
        self._loss.batch = self._untrained.popleft() if self._untrained else None
        try:
            loss = original(model, inputs, *args, **kwargs)
        except Exception as error:
            # The search for a batch size fails repeatedly on the same examples, which would get them skipped.
            source = self._feed.source
            may_shrink = self._trainer.args.auto_find_batch_size and source.batch_size > source.num_ranks
            self._feed.fail(error, is_expected=may_shrink and should_reduce_batch_size(error))
            raise
        finally:
            self._member.division.stop_watching()
        return self._loss.logged(loss)


def _empty_like(inputs: Any) -> _NoBatch:
    """Return an empty batch with the same tensor keys, so that Trainer counts no tokens for it."""
    columns = inputs.items() if isinstance(inputs, Mapping) else ()
    return _NoBatch({name: value[:0] for name, value in columns if torch.is_tensor(value) and value.dim()})
