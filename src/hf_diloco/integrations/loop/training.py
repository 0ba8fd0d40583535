"""Manages an unmodified Accelerate loop from the moment it joins the run until the script ends."""

import weakref
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Any

import torch
from accelerate import Accelerator
from torch.optim.optimizer import register_optimizer_step_pre_hook

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.module_hooks import uncopied
from hf_diloco.errors import ConfigError, IncompleteResultError, LearnerRefusedError, UnsupportedError
from hf_diloco.integrations.loop.after_run import AfterRun
from hf_diloco.integrations.loop.contract import MAX_LOCAL_STEPS, SET_LENGTH, Contract
from hf_diloco.integrations.loop.empty_steps.counting import LoopCount
from hf_diloco.integrations.loop.empty_steps.steps import EmptySteps
from hf_diloco.integrations.loop.final_save import ScriptSaves
from hf_diloco.integrations.loop.length import Length, given_length, inferred_length
from hf_diloco.integrations.loop.loaders import OwnBatches, set_pass_length
from hf_diloco.integrations.loop.models import trained_model
from hf_diloco.integrations.loop.optimizers import LoopOptimizers
from hf_diloco.integrations.loop.other_loaders import OtherLoaders
from hf_diloco.integrations.loop.outputs import LoopOutputs
from hf_diloco.integrations.loop.schedule import LoopSchedule, find_schedulers, fixed_phases, position_of
from hf_diloco.integrations.loop.session import LoopSession, LoopSetup
from hf_diloco.integrations.shared.distribution import wants_distribution
from hf_diloco.integrations.shared.membership import inner_optimizer
from hf_diloco.integrations.shared.model_group import ModelGroup
from hf_diloco.integrations.shared.overrides import Hooks, temporarily
from hf_diloco.integrations.shared.saving.missed_training import MissedTraining
from hf_diloco.integrations.shared.saving.results import Result
from hf_diloco.integrations.shared.saving.saves import is_unguarded
from hf_diloco.integrations.shared.schedules import check_scheduler
from hf_diloco.integrations.shared.setup.refusals import is_training_step, reject, reject_loop, say
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.optimizer.joint import members_of
from hf_diloco.learner.optimizer.warm_up import has_optimizer_state
from hf_diloco.learner.uncompiled import uncompiled
from hf_diloco.processes import lifecycle
from hf_diloco.processes.target import LOOP_ATTACHED, NOT_ATTACHABLE
from hf_diloco.processes.terminal import show


class AttachedTraining:
    """Joins the run and synchronizes with the syncer after each optimizer step of an unmodified Accelerate loop.

    Synchronization is deferred until the loop fetches its next batch, so that the script has completed the step. If a
    step may be the last one, it is synchronized immediately, because the script may then evaluate, save or ``break``.
    A loop that corrects its weights after each step then corrects the final global model. See ``Corrections``.
    If the run's only learner does so, the step is held instead, until the script leaves the loop, reads a dataloader or
    saves. This needs a learner with one rank, because rank 0 may do these things alone.

    Args:
        accelerator: The script's accelerator.
        plugin: The learner's settings.
        dataloader: The prepared training dataloader.
        reading: The prepared dataloaders that the script is iterating over, kept up to date by the caller.
        other_loaders: Follows those of them that the syncer does not divide.
        loaded: The state of the checkpoint that the script has loaded, if any.
        num_updates: The number of optimizer steps that the script took before joining.
        distribute_data: Whether the syncer distributes the training data. See ``DiLoCo``.
        options: Additional keyword arguments passed to ``LoopSetup``.

    Attributes:
        session: The connection to the run.
        contract: The plan of the run, and the rules that the loop must keep.
        has_stepped: Whether the script has trained since it joined the run.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        plugin: DiLoCoPlugin,
        dataloader: Any,
        *,
        reading: list[Any],
        other_loaders: OtherLoaders,
        loaded: dict[str, int] | None,
        num_updates: int,
        distribute_data: bool | None = None,
        **options: Any,
    ) -> None:
        self._optimizers = LoopOptimizers(accelerator)
        optimizer = self._optimizers.optimizer
        model = trained_model(accelerator, optimizer)
        if model is None:
            reject_loop("the model that its optimizer trains was not passed to accelerator.prepare")
        schedulers = find_schedulers(accelerator, optimizer)
        for one in schedulers:
            check_scheduler(one)
        scheduler = next(iter(schedulers), None)
        scheduled = inferred_length(accelerator, dataloader, schedulers)
        try:
            given = given_length(accelerator, dataloader, plugin.epochs or plugin.num_epochs, plugin.total_steps)
        except ConfigError as error:
            reject(str(error))
        setup = LoopSetup(
            accelerator=accelerator,
            plugin=plugin,
            model=model,
            optimizer=optimizer,
            dataloader=dataloader,
            length=scheduled if given == Length() else given,
            distributes=wants_distribution(distribute_data),
            counts_steps=False,
            scheduler=scheduler,
            steps_scheduler=False,
            phases=fixed_phases(scheduler, plugin),
            **options,
        )
        has_record = loaded is not None
        position = position_of(schedulers)
        spans_run = scheduled.total_steps is not None and scheduled.total_steps == setup.length.total_steps
        if loaded is None and spans_run and position > MAX_LOCAL_STEPS:  # the script has restored its scheduler itself
            loaded = {"num_updates": position, "global_step": position}
        self._has_resumed = loaded is not None
        has_own_checkpoint = loaded is None and not num_updates and has_optimizer_state(inner_optimizer(optimizer))
        has_own_state = has_own_checkpoint or (self._has_resumed and not has_record)
        self._missed_training = MissedTraining(model)
        try:
            session = self.session = LoopSession(setup, loaded or {}, has_own_state=has_own_state)
        except LearnerRefusedError as error:
            if setup.length != Length():
                raise
            reject(f"the syncer rejected this learner, whose scheduler gives no run length. {SET_LENGTH} ({error})")
        member = self.member = session.member
        self._position = member.position
        self._missed_training.record_join(member.num_missed_steps)
        if isinstance(member.learner, Leader) and accelerator.trackers and len(accelerator._dataloaders) > 1:
            member.learner.reports.await_final_loss(member)  # A loop of one epoch evaluates only after the run.
        self.model = model
        self.dataloader = dataloader
        self.num_ranks = accelerator.num_processes
        session.budget.num_taken += num_updates
        self._hooks = Hooks()
        self.outputs = LoopOutputs(accelerator, plugin.learner_id, self._result, self._missed_training, self._hooks)
        self._accelerator = accelerator
        self._reading = reading
        self._other_loaders = other_loaders
        self._companions: list[Any] = []  # the dataloaders that were being read at the latest training batch
        self._schedule = LoopSchedule(schedulers, member, accelerator)
        self.contract = Contract(session, self._schedule, scheduled, loaded)
        self._after_run: AfterRun | None = None
        self._is_at_possible_end = False  # The model has not trained since it loaded the global parameters.
        self._awaits_correction = False  # of the final model, which the syncer has not received yet
        self._holds_step = False
        self._has_stopped_early = False
        self._error: BaseException | None = None  # deferred, because it was raised during generator cleanup
        self._batch: Any = None  # the latest one from the training dataloader
        self._losses: dict[int, torch.Tensor] = {}  # by batch of the current update
        self._is_inside = False  # a backward or step call
        self._reports_save = accelerator.is_main_process
        self._num_passes = 0
        self._finished_at = 0  # the script's number of updates when the run ended
        self._num_trained = 0  # updates that this process has contributed to the run
        self._saves = ScriptSaves()
        self._has_saved_loaded_weights = False
        self._is_last_batch = False  # The latest one was announced as the last of its pass.
        self._has_completed_pass = False  # The loop has read the latest one to its end.
        self._takes_last_steps = False  # after the run, as empty steps
        self._is_unscheduled = False  # The schedule has yet to hear of the latest update.
        self._has_trained = self.has_stepped = self._uses_backward = False
        self._hooks.callback(set_pass_length, dataloader, None)
        self._is_count_known = not any(member.data.gather(has_own_checkpoint))
        self._has_own_checkpoint = not has_record and (self._has_resumed or not self._is_count_known)
        self._empty_steps = EmptySteps(session, self._optimizers.prepared, self._hooks)
        self._count = LoopCount(
            session,
            self._empty_steps,
            self._num_passes_left,
            has_resumed=self._has_resumed,
            is_count_known=self._is_count_known,
        )
        self._was_empty = False  # The latest batch belongs to an empty step.
        self._optimizers.watch(self._hooks)
        for one in self._optimizers.prepared:
            self._hooks.override(one, "step", self._optimizer_step)
            vars(one.step)["_wrapped_by_lr_sched"] = True  # otherwise a scheduler warns that step() was replaced
        for handle in model.relay_inputs() if isinstance(model, ModelGroup) else ():
            self._hooks.callback(handle.remove)
        for module in session.corrections.modules:
            self._hooks.callback(uncopied(module.register_state_dict_pre_hook(self._before_state_dict)).remove)
        if session.data is not None:
            session.data.may_skip = loaded is not None
            session.data.counts_passes = self.contract.starts_with_run
        if scheduled.total_steps == self.contract.planned_updates:
            self._schedule.trust()
        elif scheduled.total_steps and member.position.is_by_epochs:
            session.observed.implied_by_hand = round(self.contract.planned_updates / scheduled.total_steps)
        if accelerator.is_main_process:
            self._announce(setup.length)
        if member.has_ended:
            self._finish()

    @property
    def is_open(self) -> bool:
        """Whether the learner is connected."""
        return self.session.is_open

    @property
    def num_updates(self) -> int:
        """The number of optimizer steps that the script has taken, including those before it resumed."""
        return self.session.budget.num_taken

    @property
    def num_untrained(self) -> int:
        """The number of batches fetched in this pass before the loop started training, or 0 once it has."""
        data = self.session.data
        return data.num_untrained if data and self.is_open else 0

    @property
    def is_between_passes(self) -> bool:
        """Whether the last pass over the training dataloader has ended."""
        return self.dataloader not in self._reading

    @property
    def is_after_run(self) -> bool:
        """Whether the run has ended, and the script has not begun a later stage."""
        return self._after_run is not None and not self._after_run.has_later_stage

    @property
    def is_idling(self) -> bool:
        """Whether the loop has taken steps since the run ended, and has not reached its last one."""
        return self.is_after_run and self._finished_at < self.num_updates < self.contract.planned_updates

    @property
    def _is_within_pass(self) -> bool:
        return not (self.is_between_passes or self._is_last_batch)

    @property
    def _has_switched_loaders(self) -> bool:
        """Whether the loop reads another dataloader instead of the training dataloader, rather than beside it."""
        return self.is_between_passes and any(loader not in self._companions for loader in self._reading)

    @property
    def _is_past_plan(self) -> bool:
        return self.num_updates >= self.contract.planned_updates

    @property
    def _may_have_taken_last_step(self) -> bool:
        budget = self.session.budget
        # The count in a checkpoint of the script's own is only known to have been near the run's step.
        is_near_end = self._has_own_checkpoint and (1 - self._position.share) * budget.num_steps <= budget.max_lead
        return self._is_past_plan or budget.may_be_spent or is_near_end

    def _num_passes_left(self) -> int:
        """Return how many passes the script is known to begin after this one, and to get a step in."""
        contract = self.contract
        is_known = self._is_count_known and not self._has_resumed and contract.may_end_after is None
        if not (is_known and self._position.has_script_length):
            return 0
        return max(contract.planned_passes - contract.passes_with(self._num_passes), 0)

    def owns_step(self, optimizer: Any) -> bool:
        """Return whether a step of ``optimizer`` is part of the synchronized training."""
        return self._is_inside or optimizer in members_of(inner_optimizer(self.session.setup.optimizer))

    def begin_later_stage(self) -> None:
        """Let the script train as it does alone, because it has turned to another optimizer after the run."""
        if self._after_run is not None:
            self._after_run.has_later_stage = True

    def state_dict(self) -> dict[str, int]:
        """Return the state for a checkpoint, including updates not yet reported to the run."""
        self._before_save()
        session = self.session
        state = {**session.state_dict(), "num_updates": self.num_updates, "holds_global": self.member.holds_global}
        state["global_step"] += session.num_pending
        if session.member.feed is not None:
            state["position"] += session.num_pending * session.member.feed.step_size
        return state

    def batches(self, own_batches: OwnBatches, num_skipped: int, number: int) -> Iterator[Any]:
        """Yield the batches of one pass over the training dataloader, skipping the first ``number`` batches."""
        data = self.session.data
        self._num_passes += not number
        self._has_completed_pass = False
        self._count.begin_pass(number)
        if not self.is_open and not self.is_after_run:
            yield from islice(own_batches(), number, None)
            return
        if self.is_open:
            source = data.batches(num_skipped + number, self._count) if data else self._own_batches(own_batches, number)
            with closing(source):
                for batch in source:
                    number += 1
                    self._batch = batch
                    self._was_empty = self._empty_steps.is_active
                    self._companions = list(self._reading)
                    self._is_last_batch = self._is_announced_as_last(num_skipped + number)
                    yield batch
                    if not self.is_open:
                        break
        if self.is_open and self.session.member.has_ended:
            self._finish()
        if self.is_open and data and not data.num_untrained and data.epoch + 1 == self.contract.may_end_after:
            # This cannot wait for a save, which may be unseen, on one rank, or of weights that were copied before.
            self._is_at_possible_end = self.member.learner.merge_epochs(data.epoch + 1)
            self.session.exit_if_preempted()
        with closing(self._batches_after_run(own_batches, num_skipped, number)) as source:
            for batch in source:
                self._schedule.follow()  # a finite scheduler raises if it is stepped past its end
                self._companions = list(self._reading)
                number += 1
                yield batch
        self._has_completed_pass = True
        self._empty_steps.release()
        if not self.is_open and not (self._takes_last_steps and self._count.num_left > 0):
            self._empty_steps.close()
        self.amend()
        if self._takes_last_steps and self._position.is_by_epochs:
            set_pass_length(self.dataloader, number)  # The script may divide its sum of losses by this.

    def _own_batches(self, own_batches: OwnBatches, num_served: int) -> Generator[Any]:
        """Yield the batches of a dataloader that the syncer does not divide. Empty steps lengthen its pass."""
        for batch in islice(own_batches(), num_served, None):
            self._count.before_batch(batch)
            yield batch
            if not self.dataloader.end_of_dataloader:
                yield from self._count.batches_that_are_due()

    def _is_announced_as_last(self, number: int) -> bool:
        if self._position.is_by_epochs:  # Accelerate's flag also marks the end of the data that is leased.
            return number >= len(self.dataloader)
        return bool(self.dataloader.end_of_dataloader)

    def _batches_after_run(self, own_batches: OwnBatches, num_skipped: int, num_served: int) -> Generator[Any]:
        after_run, count = self._after_run, self._count
        if after_run is None:
            return
        num_extra_passes = self._num_passes - self.contract.planned_passes
        if num_served and self._is_pass_full(num_skipped + num_served):
            return
        if self._takes_last_steps and count.num_left_in_pass > 0:
            with closing(count.last_batches(own_batches)) as batches:
                for number, batch in enumerate(batches, num_served + 1):
                    if self._position.is_by_epochs:  # The script may divide its position in the pass by this.
                        num_later = (count.num_left_in_pass - 1) * count.num_batches_per_step
                        set_pass_length(self.dataloader, number + num_later)
                    yield batch
                    if self._is_pass_full(num_skipped + number):
                        return
        # A learner that received no data in the last epochs must not reread examples that others trained on.
        elif not num_served and (num_extra_passes > 0 or not self.contract.starts_with_run):
            yield from after_run.batches(own_batches, self.session.budget, num_extra_passes)

    def _is_pass_full(self, num_batches: int) -> bool:
        """Return whether a pass of a run by steps has its own length, and a later one can take the remaining steps."""
        if self._position.is_by_epochs or self._empty_steps.is_active or not self._num_passes_left():
            return False
        return num_batches >= len(self.dataloader)

    def backward(self, backward: Callable[[Any], Any], loss: Any) -> Any:
        """Run the script's backward pass and record its loss."""
        run = partial(self._empty_steps.backward, backward, loss)
        if self._after_run is not None:
            return self._after_run.backward(run)
        if self._empty_steps.is_active:
            return run()
        self._before_backward(loss)
        with temporarily(self, "_is_inside", True):
            return run()

    @uncompiled
    def _before_backward(self, loss: Any) -> None:
        self.member.division.stop_watching()  # What follows is not part of the loss.
        self._uses_backward = True
        self._mark_trained()
        if torch.is_tensor(loss):
            self._losses[self.session.observed.num_batches] = loss.detach().float().mean()

    def end_batch(self, *, is_fed: bool = False) -> None:
        """Synchronize after the previous batch. ``is_fed`` indicates whether that batch was assigned by the syncer."""
        error = self._error
        self._error = None
        if error is not None:
            raise error
        if not self.is_open:
            if is_fed and self._accelerator.sync_gradients:
                self.amend()
            return
        if self._was_empty:
            if is_fed:
                self._schedule.follow()
                self._was_empty = False
            return
        self.session.corrections.compare()
        if is_fed and not self._uses_backward and any(one.grad is not None for one in self.model.parameters()):
            self._mark_trained()  # by loss.backward()
        self._step()
        if self.is_open and self._is_unscheduled:
            self._schedule.after_update(self.session.observed.implied_by_hand)
            self._is_unscheduled = False
            if self._schedule.num_updates <= 2:
                self.contract.check_schedule()
        if self.is_open and self._accelerator.sync_gradients:
            self.session.exit_if_preempted()
        if self.is_open and is_fed:
            self.session.after_micro_batch()

    def after_break(self) -> None:
        """Wait for the run to end if the script exited its loop with ``break`` after its last planned step."""
        try:
            self._release_step()
            if self.is_open and self._may_have_taken_last_step and self.has_stepped:
                self._finish()
            self.amend()
        except BaseException as error:  # Python ignores exceptions raised while a generator is collected
            self._error = error

    def amend(self) -> None:
        """Send what the script has written into the final model, if the syncer waits for it. Call this on all ranks."""
        if not self._awaits_correction:
            return
        self._awaits_correction = False
        with closing(self.session):
            self.session.corrections.amend()

    def leave(self, *, permanently: bool, loads_global: bool = False) -> None:
        """Send the unmerged steps and disconnect, unless the run has ended.

        With ``loads_global``, a script that has stopped early continues with the global model, unless it has loaded
        weights of its own choice.
        """
        with self.session.corrections.keeping_loaded_weights():
            self._leave(permanently=permanently, loads_global=loads_global)

    def _leave(self, *, permanently: bool, loads_global: bool) -> None:
        self.end_batch()
        self.amend()
        if not self.is_open:
            return
        with closing(self.session):
            if loads_global and self._may_load_global():
                self.session.stop_early()
                self.outputs.guard.has_stopped_with_global = True
                self._missed_training.record_end(self.member.learner.global_step)
            else:
                self.member.shutdown.leave(
                    "the script stopped training", permanently=permanently, is_early_stop=permanently
                )
        if self._is_at_possible_end:
            remedy = f"To plan the run for that length, pass --epochs {self.contract.may_end_after} next time."
            say(f"the script has ended with the global model after epoch {self.contract.may_end_after}. {remedy}")
            return
        if self.contract.is_broken:  # the user has been given another remedy
            return
        self._has_stopped_early = True
        say(
            "the script stopped training before the end of the run. If this was not early stopping, give the run the "
            "same length as the script."
        )

    def _may_load_global(self) -> bool:
        if not self.has_stepped or self._is_at_possible_end or self.contract.is_shorter_than_run(self.num_updates):
            return False
        return not any(self.member.data.gather(self.session.corrections.has_loaded_weights))

    def after_script(self) -> None:
        """Record that the script has ended without an error, and fail if its result is not the global model."""
        if problem := self._check_saves():
            reject(problem)

    def at_exit(self) -> None:
        """Like :meth:`after_script`, for an exit handler of a script that hf-diloco has not started."""
        if problem := self._check_saves():
            say(problem)
            lifecycle.fail_at_exit(problem, NOT_ATTACHABLE)

    def _check_saves(self) -> str | None:
        """Return why the script's result is wrong, or else say what it may lack. Only the first call does anything."""
        if not self._reports_save:
            return None
        self._reports_save = False
        replaced = self._saves.describe_replaced_result(self.outputs.guard.local_save)
        if replaced and not (self._has_resumed or self._has_own_checkpoint):
            return replaced
        if self._has_stopped_early:
            return self._check_early_saves()
        return None if self._after_run is None else self._check_last_save(self._after_run)

    def _check_early_saves(self) -> str | None:
        learner, guard = self.member.learner, self.outputs.guard
        lacks_others = isinstance(learner, Leader) and learner.has_peers and not self.contract.has_loaded
        lacks_others &= not self._has_saved_loaded_weights
        if lacks_others and (problem := self._saves.describe_local_result(self._num_trained, guard.local_save)):
            return problem
        guard.training_stopped()
        return None

    def _check_last_save(self, after_run: AfterRun) -> str | None:
        is_short, last_save = self._may_have_missed_last_step(), self.outputs.guard.local_save
        if is_short and (problem := self._saves.describe_stale_result(self._num_trained, last_save)):
            return None if after_run.leave_save_to_others(problem) else problem
        after_run.after_script()
        # A loop that has not reached its last step has not made its final save, even if it has saved a checkpoint.
        may_lack_save = not self._is_past_plan or (is_short and not after_run.has_saved)
        if saved_after := self._saves.saved_after:
            say(
                f"the script's last known save was after {saved_after} of its {self._num_trained} steps, before the "
                "final merges. The final model is in RUN_DIR/model."
            )
        elif may_lack_save and self._position.counts_recipe_steps:
            say(
                "if the script saves its model only at its last step, the run was complete before this learner got "
                "there. The final model is in RUN_DIR/model."
            )
        return None

    def _may_have_missed_last_step(self) -> bool:
        if not self._has_completed_pass:  # The script has left its loop by itself.
            return False
        # A script that derives its step from the number of batches falls behind when its steps are divided.
        accumulation = self.session.accumulation
        lacks_batches = accumulation is not None and accumulation.num_spare_batches > 0
        return self.session.budget_in_updates().num_left > 0 or (lacks_batches and self._position.counts_recipe_steps)

    def remove(self) -> None:
        """Disconnect and remove all hooks."""
        self.session.close()
        self._hooks.close()

    @uncompiled
    def _before_save(self) -> None:
        if isinstance(self._error, IncompleteResultError):  # The loop has ended, so no batch is left to raise it.
            raise self._error
        self._release_step()
        self._saves.saved_after = self._num_trained if self._after_run is None else 0
        if self._after_run is not None:
            self._after_run.has_saved = self.member.holds_global

    @uncompiled
    def _before_state_dict(self, *_: object) -> None:
        """Notice a save that ``LoopOutputs`` does not see, such as one with ``safetensors.torch.save_file``."""
        self._release_step()
        if not is_unguarded():
            self._has_saved_loaded_weights = self.session.corrections.has_loaded_weights
            self._saves.record_state_dict(
                self.num_updates,
                self._num_trained,
                is_between_passes=self.is_between_passes,
                is_within_pass=self._is_within_pass,
                is_global=self.member.holds_global or self.outputs.guard.has_stopped_with_global,
            )

    def _result(self) -> Result:
        self._before_save()
        self._has_saved_loaded_weights = self.session.corrections.has_loaded_weights  # such as its best ones
        self._saves.record_model_save(is_within_pass=self._is_within_pass)
        return self.member.result()._replace(num_steps=self._num_trained)

    def _announce(self, length: Length) -> None:
        member = self.session.member
        what = f"{self.contract.planned_updates} steps"
        if member.position.is_by_epochs:
            what = "1 epoch" if length.num_epochs == 1 else f"{length.num_epochs:g} epochs"
        if not member.position.has_script_length:
            what = f"{member.position.length:,} tokens"
        elif self.contract.is_inferred:
            what += ", as its scheduler implies (--epochs or --total-steps overrides this)"
        names = " and ".join(self.model) if isinstance(self.model, ModelGroup) else type(self.model).__name__
        show(f"{LOOP_ATTACHED} of {names}. The run has {what}.")

    def _optimizer_step(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Surround the step. If the script has compiled it, the compiler must trace nothing but the step itself."""
        self._before_optimizer_step()
        if self._empty_steps.is_active:
            return self._skip_optimizer_step()
        with temporarily(self, "_is_inside", True):
            result = step(*args, **kwargs)
        self._after_optimizer_step()
        return result

    @uncompiled
    def _before_optimizer_step(self) -> None:
        self.contract.check_step(self._num_passes, has_switched_loaders=self._has_switched_loaders)
        if self.is_open and self._accelerator.sync_gradients and not self._optimizers.is_within_update:
            self._other_loaders.before_update(self.dataloader)
            if self._other_loaders.trains_in_fixed_order:
                self.contract.check_unshuffled_loader()

    @uncompiled
    def _skip_optimizer_step(self) -> None:
        if self._empty_steps.skip_optimizer_step() and self._after_run is not None:
            self._after_run.restore_buffers()
            self._after_run.after_extra_step(self._count.num_left)

    @uncompiled
    def _after_optimizer_step(self) -> None:
        if self._optimizers.is_within_update:
            return
        session = self.session
        session.budget.num_taken += bool(self._accelerator.sync_gradients)
        if self._after_run and self._accelerator.sync_gradients and self._num_passes > self.contract.planned_passes:
            self._after_run.after_extra_step(session.budget.num_left)
        if not self.is_open:
            return
        self._mark_trained()
        self.has_stepped = True
        if self._accelerator.sync_gradients:
            self._num_trained += 1
            self._count.after_update()
            may_be_last = self._is_past_plan or (session.data and session.data.is_at_break)
            if may_be_last and session.num_pending == 1 and self._must_hold_step():
                self._holds_step = True
            elif may_be_last or session.num_pending > 1:  # several updates have passed without a request for a batch
                self._step()
            session.corrections.after_step(self._num_trained)

    def _must_hold_step(self) -> bool:
        if self.num_ranks > 1 or not self.session.corrections.follow_each_step:
            return False
        # A run whose last epoch is unknown ends only after the script, so it takes no amendment.
        return self.contract.may_end_after is not None or not self.member.has_peers()

    @uncompiled
    def _release_step(self) -> None:
        if self._holds_step and self.is_open:
            self._step()

    def _mark_trained(self) -> None:
        self._has_trained = True
        self._was_empty = False
        self._count.after_training()
        self._is_at_possible_end = False
        if self.session.data is not None:
            self.session.data.mark_trained()

    def _step(self) -> None:
        was_held, self._holds_step = self._holds_step, False
        session = self.session
        if not self._has_trained and not session.num_pending:
            return
        is_update = session.num_pending > 0
        self._has_trained = False
        self.has_stepped = True
        if self.num_ranks == 1:  # with more, a loop that bypasses the model's hooks also bypasses DDP and FSDP
            self.member.token_counter.count_unless_seen(self._batch)
        loss = self._loss_of_update() if is_update else None
        self._is_unscheduled |= is_update
        if is_update or getattr(session.setup.optimizer, "step_was_skipped", False):
            self._losses.clear()
        try:
            continues = session.step(loss)
        except UnsupportedError as error:  # for example, no tokens are counted, or a frozen parameter became trainable
            self.contract.is_broken = True
            reject(str(error))
        if not continues or (not session.member.position.is_by_epochs and self._is_past_plan):
            if was_held:  # The final model has the correction already.
                session.corrections.cancel()
            self._finish()

    def _loss_of_update(self) -> float | torch.Tensor | None:
        """Return the mean loss of the update's batches. A loop that accumulates by hand has divided each of them."""
        if not self._losses:
            return None
        observed, num_batches = self.session.observed, len(self._losses)
        return sum(self._losses.values()) * max(observed.count_in(num_batches), observed.num_by_hand) / num_batches

    def _finish(self) -> None:
        has_lagged = self._position.counts_recipe_steps or self._count.may_lag()
        with Hooks() as cleanup:
            cleanup.callback(self.session.close)
            self.session.finish()
            self._awaits_correction = self.session.corrections.is_amendment_due()
            if self._awaits_correction:
                cleanup.pop_all()
                self.session.end_steps()
        self._finished_at = self.num_updates
        self._takes_last_steps = has_lagged and self._count.follows_run
        self._after_run = AfterRun(self.session.setup, self._hooks, self.member.learner.run_key)
        _announce_later_training(self._after_run.inner)
        self._missed_training.record_end(self.member.learner.global_step)


def _announce_later_training(finished: Any) -> None:
    """Register a global hook that notifies the user if another optimizer trains after the run has ended."""
    known = weakref.WeakSet(members_of(finished))
    is_due = True

    @uncompiled
    def check(optimizer: Any, *_: object) -> None:
        nonlocal is_due
        if is_due and optimizer not in known and is_training_step(optimizer):
            is_due = False
            say("this training stage is not synchronized, because the run has ended. Launch one run per stage.")

    register_optimizer_step_pre_hook(check)
