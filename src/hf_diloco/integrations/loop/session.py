"""Connects a training loop to a run. Used by the ``DiLoCo`` context manager, ``AttachedLoop`` and ``ForeignLoop``.

``DiLoCo.step`` does not count an optimizer step that fp16 loss scaling has skipped.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import torch
from accelerate.utils import extract_model_from_parallel
from torch import nn
from torch.distributed import ProcessGroup

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.scalars import plain
from hf_diloco.data.partition.datasets import data_seed, num_shards_of
from hf_diloco.data.sources.inspection import NotDistributableError, source_of
from hf_diloco.data.sources.samplers import reseed
from hf_diloco.data.sources.source import Source
from hf_diloco.integrations.loop.accumulation import DividedAccumulation, loop_step
from hf_diloco.integrations.loop.corrections import Corrections
from hf_diloco.integrations.loop.data import LoopData
from hf_diloco.integrations.loop.length import Length
from hf_diloco.integrations.loop.observed_step import ObservedStep
from hf_diloco.integrations.shared.lagging_rate import LaggingRate
from hf_diloco.integrations.shared.late_loss import LateLoss
from hf_diloco.integrations.shared.membership import Membership, inner_optimizer
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.integrations.shared.position import (
    checkpoint_position,
    forget_rolled_back,
    recipe_position,
    resumed,
    run_position,
)
from hf_diloco.integrations.shared.saving.rescue import saving_on_failure
from hf_diloco.integrations.shared.scores import finite
from hf_diloco.learner.description import JoiningScript, has_own_data
from hf_diloco.learner.model.parallelism import check_loop_parallelism
from hf_diloco.learner.optimizer.step_hooks import around_steps
from hf_diloco.links.base import LearnerLink
from hf_diloco.protocol.learner.step_budget import StepBudget


@dataclass(frozen=True, kw_only=True)
class LoopSetup:
    """The training objects and run settings of an Accelerate loop. See ``DiLoCo`` for the fields."""

    accelerator: Any  # None for a loop that counts its own steps and cannot save on preemption
    plugin: DiLoCoPlugin
    model: nn.Module
    optimizer: Any
    dataloader: Any
    length: Length
    distributes: bool = False
    counts_steps: bool = True  # False if the caller counts them in `LoopSession.budget`
    scheduler: Any = None
    steps_scheduler: bool = True  # False if `LoopSchedule` does
    phases: tuple[int, int] = (0, 0)  # the steps of the warm-up and of the final decay, if they are fixed
    processing_class: Any = None
    save_checkpoint: Callable[[], str | None] | None = None
    evaluate: Callable[[], float] | None = None
    link: Callable[[], LearnerLink] | None = None


class LoopSession:
    """Connects an Accelerate loop to a run. The constructor blocks until the run starts.

    Args:
        setup: The training objects and run settings.
        state: The :meth:`state_dict` of the checkpoint that the model was loaded from, or an empty dict.
        has_own_state: Whether the script has restored its optimizer or scheduler from a file of its own.

    Attributes:
        num_pending: The number of optimizer steps since the last call to :meth:`step`.
        budget: The steps that the script counts.
        observed: The size of those steps.
        corrections: What the script writes into the weights between its steps.
        keeps_pace: Returns whether the loop catches up with the run by empty steps.
        has_own_data: Whether the learner reads a partition, or is declared to have other data than the run.
    """

    def __init__(self, setup: LoopSetup, state: dict[str, int], *, has_own_state: bool = False) -> None:
        check_loop_parallelism()
        self.setup = setup
        self.num_pending = 0
        self._resumed = state
        self._loss = LateLoss()
        self._hooks = Hooks()
        self.accumulation: DividedAccumulation | None = None
        step = loop_step(setup.accelerator, setup.dataloader)
        script = JoiningScript(
            total_steps=setup.length.total_steps,
            steps_from_epochs=setup.length.num_epochs is not None or setup.length.is_inferred,
            resumed_at=state.get("global_step", 0),
            resumed_from=str(state.get("run_key", "")),
            recipe_position=recipe_position(state),
            work_record=str(state.get("work", "")),
            processing_class=setup.processing_class,
            outputs=_outputs(setup.accelerator),
            accelerator=setup.accelerator,
            optimizer=setup.optimizer,
            scheduler=setup.scheduler,
            steps_scheduler=setup.steps_scheduler,
            phases=setup.phases,
            step=step,
        )
        self.has_own_data = has_own_data(replace(script, num_shards=num_shards_of(setup.plugin)))
        member = self.member = Membership(
            extract_model_from_parallel(setup.model, keep_torch_compile=False),
            setup.plugin,
            script,
            link=setup.link() if setup.link else None,
            is_training=lambda frame: setup.accelerator is not None,  # until close()
            source=self._source if setup.distributes else None,
            own_epoch=lambda: getattr(setup.dataloader, "iteration", 0),
        )
        member.join()
        self.budget = self._step_budget(state)
        self.observed = ObservedStep(setup.accelerator, member)
        member.shutdown.evaluate = setup.evaluate and partial(_loss_and_score, setup.evaluate)
        try:
            self._order = {
                "seed": state.get("seed", torch.initial_seed()),
                "from_step": state.get("from_step", member.learner.global_step),
            }
            forget_rolled_back(state, member, setup.optimizer)
            if member.feed is None:
                self._reseed(setup.dataloader)
            if setup.accelerator is not None and setup.dataloader is not None:  # otherwise the script orders its data
                for other in setup.accelerator._dataloaders:
                    if other is not setup.dataloader:
                        self._reseed(other)
            if setup.accelerator is not None:
                self._hooks.callback(around_steps(inner_optimizer(setup.optimizer), after=self._count_update))
            if member.feed is not None:
                self.accumulation = DividedAccumulation(
                    setup.accelerator, setup.optimizer, member, self.observed, self.budget, self._hooks
                )
                self.accumulation.num_spare_batches = state.get("num_spare_batches", 0)
        except BaseException:
            member.end()
            raise
        self.is_open = True
        self.corrections = Corrections(member)
        self.data: LoopData | None = None
        if member.feed is not None:
            first_epoch = self._first_epoch(member.feed.furthest_epoch if has_own_state else state.get("epoch", 0))
            self.data = LoopData(setup.accelerator, setup.dataloader, member, first_epoch)
        self.keeps_pace: Callable[[], bool] = lambda: False
        self._lagging_rate = LaggingRate(member, self.budget.max_lead)
        self._num_missed = member.position.script_step - self.budget.num_taken
        # In a run by epochs, a rate may also fall with the epochs, which the learners share.
        member.learner.script_rate.falls_by_steps = not member.position.is_by_epochs

    def _reseed(self, dataloader: Any) -> None:
        """Reseed a dataloader with a per-learner seed that is preserved on resume."""
        learner_id = self.setup.plugin.learner_id
        assert learner_id is not None
        reseed(dataloader, data_seed(self._order["seed"], learner_id, self._order["from_step"]))

    def state_dict(self, *, is_saving: bool = True) -> dict[str, int]:
        """Return the data seed, the data position and the global step, for checkpointing."""
        epoch = {"epoch": self.data.resume_epoch} if self.data else {}
        position = checkpoint_position(self.member) if is_saving else run_position(self.member)
        state = {**self._order, **position, **epoch}
        if self.accumulation is not None:
            state.update(num_updates=self.budget.num_taken, num_spare_batches=self.accumulation.num_spare_batches)
        return plain(state)

    def budget_in_updates(self) -> StepBudget:
        """Return :attr:`budget` in optimizer steps. A run by epochs counts each batch that is accumulated by hand."""
        num_by_hand, num_epochs = self.observed.num_by_hand, self.setup.length.num_epochs
        if not (self.member.position.is_by_epochs and num_epochs and num_by_hand > 1):
            return self.budget
        # The script may or may not take a step for the last batches of a pass.
        per_pass = math.ceil(self.budget.num_steps / num_epochs / num_by_hand)
        return self.budget.in_updates(math.ceil(num_epochs * per_pass))

    def scaled(self, loss: Any) -> Any:
        """Return the loss to pass to ``accelerator.backward``."""
        if self.accumulation is None or not self.is_open:
            return loss
        if self.data is not None and (batch := self.data.batch) is not None:
            self.member.division.measure(loss, batch)
            loss = self.member.division.weighted(loss, batch)
        return self.accumulation.scaled(loss)

    def step(self, loss: float | torch.Tensor | None) -> bool:
        """Synchronize the fragments that are due after a training batch. Returns False if training is over."""
        member = self.member
        setup = self.setup
        if member.has_ended:
            return False
        self._loss.put(loss)
        num_updates = self.num_pending
        self.num_pending = 0
        if self.data is not None:
            self.data.after_batch(has_stepped=num_updates > 0)
        at_update = setup.accelerator is None or setup.accelerator.sync_gradients
        was_skipped = getattr(setup.optimizer, "step_was_skipped", False)
        if setup.accelerator is not None:
            self.observed.after_batch(has_stepped=num_updates > 0, was_skipped=was_skipped)
        if not num_updates and at_update and was_skipped:
            member.step(was_skipped=True)
        if setup.counts_steps:
            self.budget.num_taken += num_updates
        with saving_on_failure(member, setup.save_checkpoint):
            continues = all(member.step(loss=self._loss.get()) for _ in range(num_updates))
        member.evaluate(member.shutdown.evaluate)
        if continues and num_updates:
            self._check_rate()
        if continues and num_updates and self.accumulation is not None:
            self.accumulation.plan_batches()
        if at_update:  # otherwise `after_micro_batch` decides
            self.exit_if_preempted()
        if continues and setup.save_checkpoint is not None and member.learner.take_save_wanted():
            setup.save_checkpoint()
        return continues

    def _check_rate(self) -> None:
        """Limit the rate of a loop whose count is behind, and stop it if no count can catch up with the run."""
        member = self.member
        self.budget.sets_rate = not member.rate_follows_run()
        num_lacking = member.position.script_step - self._num_missed - self.budget.num_taken
        member.learner.script_rate.lacks_steps = num_lacking > self.budget.max_lead
        if not self.keeps_pace():
            self._lagging_rate.check()

    def after_micro_batch(self) -> None:
        """Abandon a long step if the learner is being preempted. Call this on all ranks, between training batches."""
        accelerator = self.setup.accelerator
        # A loop that loads and accumulates its batches by itself may have more of them on one rank than on another.
        is_in_lockstep = self.data is not None or not accelerator.sync_gradients
        if is_in_lockstep and self.member.shutdown.abandons_step():
            # `save_state` stores this counter, but not the gradients that it counts.
            accelerator.step -= accelerator.step % int(accelerator.gradient_accumulation_steps)
            self.member.shutdown.exit(self.setup.save_checkpoint, self.close)

    def finish(self) -> None:
        """Wait for the run to end and load the final global parameters into the model."""
        if not self.member.has_ended and not self.member.stop_requested:
            with saving_on_failure(self.member, self.setup.save_checkpoint):
                self.member.end_loop()
        self.exit_if_preempted()
        self.member.shutdown.keep_global()

    def stop_early(self) -> None:
        """Send the unmerged steps and load the global parameters. The other learners may continue."""
        with saving_on_failure(self.member, self.setup.save_checkpoint):
            self.member.shutdown.finish(is_early_stop=True)
        self.exit_if_preempted()

    def exit_if_preempted(self) -> None:
        """If a stop was requested, send the unmerged steps, save a checkpoint and exit."""
        if self.member.stop_requested:
            self.member.shutdown.exit(self.setup.save_checkpoint, self.close)

    def close(self, error: BaseException | None = None) -> None:
        """Disconnect from the syncer, and report the exception that ended training. Safe to call more than once."""
        if error is not None and self.member.feed is not None and not self.member.has_ended:
            self.member.feed.fail(error)
        self.end_steps()
        self.corrections.close()
        self.member.end()

    def end_steps(self) -> None:
        """Stop following the loop's steps. The connection stays open until :meth:`close`."""
        self.is_open = False
        self._hooks.close()

    def _first_epoch(self, restored_epoch: int) -> int:
        """Return the latest epoch at which the script may have resumed.

        It may derive that from its steps. If they were divided, they can be in a later epoch than the learner's data.
        A file of its own may hold any epoch that a process has reached, even with steps that the run has lost. A script
        that starts again gets no such guess, because a long first pass would skip its evaluations.
        """
        num_epochs = self.setup.length.num_epochs if self.member.position.is_by_epochs else None
        counted_epoch = int((num_epochs or 0) * self.budget.num_taken / self.budget.num_steps)
        return max(restored_epoch, counted_epoch)

    def _step_budget(self, state: dict[str, int]) -> StepBudget:
        member, num_epochs, num_taken = self.member, self.setup.length.num_epochs, state.get("num_updates", 0)
        epoch_share = state.get("epoch", 0) / num_epochs if num_epochs else 0.0
        budget = StepBudget.in_run(member.position, num_taken, epoch_share, has_peers=member.has_peers())
        if "num_ranks" in state and self.setup.accelerator is not None:
            # An epoch of plain training on more ranks had fewer steps.
            epoch_step = num_taken * state["num_ranks"] // self.setup.accelerator.num_processes
            return StepBudget(budget.num_steps, num_taken, epoch_step)
        return budget

    def _source(self, group: ProcessGroup | None) -> Source:
        setup = self.setup
        if setup.accelerator is None:
            raise NotDistributableError("its trainer has a loop of its own")
        if setup.dataloader is None:
            raise NotDistributableError("DiLoCo(...) was given no dataloader")
        source = source_of(
            setup.dataloader, setup.accelerator, setup.accelerator.gradient_accumulation_steps, group=group
        )
        saved = self._resumed if self._resumed.get("global_step") else {}
        return resumed(source, saved, setup.length.num_epochs)

    def _count_update(self) -> None:
        if not getattr(inner_optimizer(self.setup.optimizer), "overflow", False):  # DeepSpeed with fp16
            self.num_pending += 1
        if self.accumulation is not None:
            self.accumulation.after_optimizer_step()


def _loss_and_score(evaluate: Callable[[], float]) -> tuple[float, float] | None:
    loss = finite(evaluate())
    return None if loss is None else (loss, loss)


def _outputs(accelerator: Any) -> tuple[str, ...]:
    directories = (getattr(accelerator, name, None) for name in ("project_dir", "logging_dir"))
    return tuple(str(directory) for directory in directories if directory)
