"""Decoupled DiLoCo for a plain Accelerate loop: one context manager."""

from __future__ import annotations

import logging
import math
import warnings
from collections.abc import Callable
from dataclasses import replace
from types import TracebackType
from typing import Any, NoReturn

import torch
from accelerate import Accelerator
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.utils import DistributedType
from torch import nn

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.data.readers import Source
from hf_diloco.data.sharding import data_seed, num_shards_of
from hf_diloco.data.sources import source_of
from hf_diloco.errors import DiLoCoError, DiLoCoWarning, UnsupportedError
from hf_diloco.integrations.loop.data import LoopData
from hf_diloco.integrations.shared.arguments import check_loop, epochs_of, plugin_of, updates_of
from hf_diloco.integrations.shared.distribution import wants_distribution
from hf_diloco.integrations.shared.membership import Membership, check_token, inner_optimizer, reseed
from hf_diloco.integrations.shared.schedules import num_steps, warn_if_stuck
from hf_diloco.learner.warm_up import around_steps
from hf_diloco.links.base import LearnerLink

logger = logging.getLogger(__name__)


class DiLoCo:
    """Makes an Accelerate training loop one learner of a Decoupled DiLoCo run.

    Put the whole epoch loop inside the ``with`` block. Entering it waits for the run to start. The data, the learning
    rate and the end of training then follow the run. The block can end in four ways:

    - The loop ends. The learner waits for the end of the run, and the model holds the global parameters.
    - After :meth:`leave`, the other learners continue and the model keeps its local parameters.
    - An exception closes the connection. Entering the block again rejoins the run.
    - On SIGTERM, :meth:`step` sends the unmerged steps, calls ``save_checkpoint`` and raises ``SystemExit(0)``.

    To resume from a checkpoint, create this object, call ``accelerator.load_state``, then enter the block. Distributed
    data resumes in place without skipping batches. Without a syncer address, the object does nothing.

    Example:
        ```python
        with DiLoCo(accelerator, model, optimizer, scheduler, dataloader=loader, num_epochs=3) as diloco:
            for epoch in range(3):
                for batch in loader:
                    with accelerator.accumulate(model):
                        loss = model(**batch).loss
                        accelerator.backward(loss)
                        optimizer.step()
                        scheduler.step()
                        optimizer.zero_grad()
                    diloco.step(loss)
        ```

    Args:
        accelerator: This learner's accelerator.
        model: The prepared model.
        optimizer: The prepared optimizer.
        scheduler: A per-step learning-rate scheduler, built as for training alone. Omit a per-epoch scheduler.
        plugin: The syncer's address and this learner's id. Defaults to the ``HF_DILOCO_*`` environment variables.
        total_steps: The length of the run in optimizer steps. Defaults to the syncer's setting.
        num_epochs: The length of the run in passes over ``dataloader`` by all learners together. Use it instead of
            ``total_steps``.
        dataloader: The prepared dataloader of the whole training set. Inside the block, it yields this learner's
            batches, and none once the run has ended.
        distribute_data: Whether the syncer distributes the training data. If False, each learner reads all of its own
            dataset and counts its own epochs. Defaults to ``HF_DILOCO_DISTRIBUTE_DATA``, or True. With
            ``shard_dataset`` and no ``num_epochs``, it defaults to False.
        processing_class: The tokenizer or processor to save with the global model.
        save_checkpoint: Called on preemption. Saves a checkpoint and returns its directory.
        evaluate: Returns the evaluation loss of ``model``. With ``--eval-every``, one learner calls it while its model
            holds the global parameters.
        link: A factory for the connection to the syncer, for tests.

    Raises:
        TypeError: An argument has the wrong type.
        ConfigError: A value is out of range, or the arguments contradict each other.
        UnsupportedError: The optimizer was not prepared for DeepSpeed.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        model: nn.Module,
        optimizer: Any,
        scheduler: Any = None,
        *,
        plugin: DiLoCoPlugin | None = None,
        total_steps: int | None = None,
        num_epochs: int | None = None,
        dataloader: Any = None,
        distribute_data: bool | None = None,
        processing_class: Any = None,
        save_checkpoint: Callable[[], str | None] | None = None,
        evaluate: Callable[[], float] | None = None,
        link: Callable[[], LearnerLink] | None = None,
    ) -> None:
        check_loop(accelerator, model, optimizer, scheduler, dataloader, save_checkpoint)
        self._plugin = plugin_of(plugin)
        self._accelerator = accelerator
        self._model = model
        self._optimizer = optimizer
        self._scheduler = scheduler
        self._total_steps = updates_of(total_steps)
        self._num_epochs = epochs_of(num_epochs, total_steps, dataloader)
        if self._num_epochs is not None:
            self._total_steps = self._num_epochs * math.ceil(len(dataloader) / accelerator.gradient_accumulation_steps)
        # A loop that shards its data and counts steps may track its position in ways that cannot be redirected.
        manages_data = num_shards_of(self._plugin) is not None and num_epochs is None and distribute_data is None
        self._distributes = wants_distribution(distribute_data) and dataloader is not None and not manages_data
        self._data: LoopData | None = None
        self._position: int | None = None  # in the distributed data, at the checkpoint
        self._dataloader = dataloader
        self._processing_class = processing_class
        self._save_checkpoint = save_checkpoint
        self._make_link = link
        self._evaluate = evaluate
        self._membership: Membership | None = None  # of this `with` block, or of the last one
        self._is_open = False
        self._num_updates = 0  # since the last step()
        self._loss: float | None = None
        self._order: dict[str, int] | None = None  # of the data; from a checkpoint, or as it was when training began
        self._resumed_at: int | None = None  # step of the checkpoint
        self._register()
        if not self._plugin.syncer:
            logger.info("hf-diloco is off: no syncer address is set (HF_DILOCO_SYNCER). Training continues without it.")
            return
        if link is None:
            check_token(self._plugin)
        is_deepspeed = accelerator.distributed_type == DistributedType.DEEPSPEED
        if is_deepspeed and not isinstance(optimizer, AcceleratedOptimizer):
            raise UnsupportedError(
                f"The optimizer ({type(optimizer).__name__}) was not prepared for DeepSpeed. Pass the model, "
                "optimizer and scheduler returned by accelerator.prepare."
            )

    def __enter__(self) -> DiLoCo:
        if not self._plugin.syncer:
            return self
        member = Membership(
            self._accelerator.unwrap_model(self._model, keep_torch_compile=False),
            self._plugin,
            total_steps=self._total_steps,
            steps_from_epochs=self._num_epochs is not None,
            resumed_at=self._resumed_at or 0,
            processing_class=self._processing_class,
            optimizer=self._optimizer,
            scheduler=self._scheduler,
            link=self._make_link() if self._make_link else None,
            is_training=lambda frame: True,  # until __exit__, whatever happens
            source=self._source if self._distributes else None,
        )
        member.join()
        try:
            self._order_data(member)
            warn_if_stuck(self._scheduler, stacklevel=2)
            self._began_at = num_steps(self._scheduler)
            self._stop_counting = around_steps(inner_optimizer(self._optimizer), after=self._count)
        except BaseException:  # then there is no __exit__
            member.end()
            raise
        self._membership = member
        self._is_open = True
        self._num_updates = 0
        self._data = LoopData(self._accelerator, self._dataloader, member) if member.feed else None
        return self

    def step(self, loss: float | torch.Tensor | None = None) -> bool:
        """Send and apply the fragments that are due. Call this after every batch, at the end of the loop body.

        Args:
            loss: The training loss, for the status display.

        Returns:
            False if training should end, because the run is over or this learner has left.

        Raises:
            DiLoCoError: It was called before the ``with`` block.
        """
        member = self._membership
        if member is None:
            if self._plugin.syncer:
                raise DiLoCoError(
                    "diloco.step() was called before the run was joined, so nothing would be synchronized. Put the "
                    "training loop inside `with DiLoCo(...) as diloco:`."
                )
            return True
        if member.has_ended or not self._is_open:
            return False
        if isinstance(loss, torch.Tensor):
            loss = loss.item()
        if loss is not None and math.isfinite(loss):
            self._loss = float(loss)
        num_updates = self._num_updates
        self._num_updates = 0
        if self._data is not None:
            self._data.after_batch(has_stepped=num_updates > 0)
        if num_updates:
            self._check_scheduler()
        elif self._accelerator.sync_gradients and getattr(self._optimizer, "step_was_skipped", False):
            member.step(was_skipped=True)
        goes_on = True
        while num_updates and goes_on:
            num_updates -= 1
            goes_on = member.step(loss=self._loss)
        member.evaluate(self._evaluate and (lambda: (loss := self._evaluate(), loss)))
        if member.told_to_stop and self._accelerator.sync_gradients:  # what is accumulated goes into an update first
            self._end_preempted(member)
        if goes_on and self._save_checkpoint is not None and member.learner.take_save_wanted():
            self._save_checkpoint()
        return goes_on

    def leave(self, reason: str = "training ended early at this learner") -> None:
        """Stop this learner early, after its steps are merged. The other learners continue.

        Args:
            reason: Shown in the syncer's log.
        """
        if self._membership is not None and self._is_open and not self._membership.has_ended:
            self._membership.leave(reason)

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, at: TracebackType | None) -> None:
        member = self._membership
        if member is None or not self._is_open:
            return
        try:
            if error is None and not member.has_ended and not member.told_to_stop:
                member.end_loop()
            if error is None and member.told_to_stop:
                self._end_preempted(member)
            if error is None:
                member.keep_global()
        finally:
            self._close(member)

    # ------------------------------------------------------------------------------------------ what a script may ask

    @property
    def learner_id(self) -> int | None:
        """This learner's id, or None outside a run."""
        return self._plugin.learner_id if self._plugin.syncer else None

    @property
    def holds_global(self) -> bool:
        """Whether the model holds the final global parameters."""
        return self._membership is not None and self._membership.holds_global

    @property
    def global_step(self) -> int:
        """The run's step as known to this learner, or 0 outside a run."""
        return self._membership.learner.global_step if self._membership is not None else 0

    def metrics(self) -> dict[str, float]:
        """Return this learner's ``diloco/*`` metrics for ``accelerator.log``. Empty outside a run."""
        return self._membership.learner.metrics() if self._membership is not None else {}

    # ----------------------------------------------------------------------------------------- accelerate's checkpoints

    def state_dict(self) -> dict[str, int]:
        """Return the data position and the run's step, for ``accelerator.save_state``."""
        feed = self._membership and self._membership.feed
        return {**(self._order or {}), "global_step": self.global_step, **({"position": feed.progress} if feed else {})}

    def load_state_dict(self, state: dict[str, int]) -> None:
        """Restore the state, for ``accelerator.load_state``.

        Args:
            state: The result of :meth:`state_dict`.

        Raises:
            DiLoCoError: It was called inside the ``with`` block.
        """
        if self._is_open:
            raise DiLoCoError(
                "accelerator.load_state inside `with DiLoCo(...)` would overwrite the global parameters. Call it "
                "after creating DiLoCo(...) and before the `with` block."
            )
        self._order = {name: state[name] for name in ("seed", "from_step") if name in state} or None
        self._resumed_at = state.get("global_step", 0)
        self._position = state.get("position")

    # --------------------------------------------------------------------------------------------------------- inside

    def _register(self) -> None:
        """For accelerate's checkpoints, in the place of the last one: a notebook's cell may run again."""
        objects = self._accelerator._custom_objects
        for index, known in enumerate(objects):
            if isinstance(known, DiLoCo):
                objects[index] = self
                return
        self._accelerator.register_for_checkpointing(self)

    def _source(self) -> Source:
        source = source_of(self._dataloader, self._accelerator, self._accelerator.gradient_accumulation_steps)
        start = self._resumed_at and (self._position or source.spec.position_after(self._resumed_at))
        return replace(source, spec=source.spec._replace(num_epochs=self._num_epochs, start=start or 0))

    def _count(self) -> None:
        if not getattr(inner_optimizer(self._optimizer), "overflow", False):  # DeepSpeed's, with fp16
            self._num_updates += 1

    def _order_data(self, member: Membership) -> None:
        assert self._plugin.learner_id is not None
        if self._resumed_at is None or self._order is None:
            self._order = {"seed": torch.initial_seed(), "from_step": member.learner.global_step}
        self._resumed_at = None  # a second `with` begins anew
        reseed(self._dataloader, data_seed(self._order["seed"], self._plugin.learner_id, self._order["from_step"]))

    def _check_scheduler(self) -> None:
        """At the first update: has the scheduler stepped with it?"""
        began_at = self._began_at
        self._began_at = None
        if began_at is not None and num_steps(self._scheduler) == began_at:
            warnings.warn(
                "The scheduler did not step with the first update. Call scheduler.step() once per optimizer step, "
                "before diloco.step(), so that the learning rate follows the run. Do not pass a per-epoch scheduler "
                "to DiLoCo(...).",
                DiLoCoWarning,
                stacklevel=3,
            )

    def _end_preempted(self, member: Membership) -> NoReturn:
        member.drain()
        path = self._save_checkpoint() if self._save_checkpoint is not None else None
        self._close(member)
        what = "no checkpoint is saved" if path is None else f"its checkpoint is saved in {path}"
        logger.warning("%s %s; the process ends", member, what)
        member.preemption.exit()

    def _close(self, member: Membership) -> None:
        self._is_open = False
        self._stop_counting()
        if self._data is not None:
            self._data.close()
        member.end()
