"""Connects a ``Trainer`` to a DiLoCo run."""

from __future__ import annotations

import logging
import warnings
import weakref
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, NoReturn, cast

from transformers import Trainer, TrainerCallback, TrainerControl
from transformers.trainer_callback import DefaultFlowCallback
from transformers.trainer_utils import IntervalStrategy, SaveStrategy, SchedulerType

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.data.partition.datasets import data_seed
from hf_diloco.data.sources.samplers import reseed
from hf_diloco.errors import DiLoCoWarning, UnsupportedError
from hf_diloco.integrations.shared.clipping import TrainerClipping
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.overrides import Hooks, Override
from hf_diloco.integrations.shared.position import (
    checkpoint_position,
    forget_rolled_back,
    run_position,
    take_recipe_position,
)
from hf_diloco.integrations.shared.rescue import saving_on_failure
from hf_diloco.integrations.shared.schedules import warn_if_stuck, warn_of_length
from hf_diloco.integrations.trainer.accumulation import trainer_step
from hf_diloco.integrations.trainer.checkpoints import (
    is_split_at_load,
    last_position,
    load_all,
    protect_checkpoints,
    saved_position,
)
from hf_diloco.integrations.trainer.console import Console
from hf_diloco.integrations.trainer.data import TrainerData, UnboundedEpochs, end_epochs_together, trainer_source
from hf_diloco.integrations.trainer.directories import use_learner_directory
from hf_diloco.integrations.trainer.epochs import RunEpochs
from hf_diloco.integrations.trainer.evaluation import OF_GLOBAL_MODEL, EvaluationAborted, Evaluations
from hf_diloco.integrations.trainer.last_step import LastStep
from hf_diloco.integrations.trainer.length import apply_epochs, trainer_phases
from hf_diloco.integrations.trainer.loss import RecentLoss
from hf_diloco.integrations.trainer.missed_steps import MissedSteps
from hf_diloco.integrations.trainer.outputs import Outputs
from hf_diloco.integrations.trainer.sequence_parallel import check_sequence_parallelism
from hf_diloco.integrations.trainer.stack import serves
from hf_diloco.integrations.trainer.step_warnings import StepWarnings
from hf_diloco.integrations.trainer.steps import RunSteps
from hf_diloco.integrations.trainer.trackers import separate_trackers
from hf_diloco.integrations.trainer.unused_pass import UnusedPass
from hf_diloco.integrations.trainer.user_files import link_user_files
from hf_diloco.learner.description import JoiningScript
from hf_diloco.libraries import TESTED_VERSIONS, check_call
from hf_diloco.links.base import LearnerLink
from hf_diloco.model.parallelism import check_parallel_sizes
from hf_diloco.protocol.length import Unit

logger = logging.getLogger(__name__)

# Each with the step by whose `on_step_end` Trainer has called it.
_ESSENTIAL_PATCHES = {"get_batch_samples": 1, "_maybe_log_save_evaluate": 2}


class TrainerAdapter:
    """Handles the ``DiLoCoCallback`` events of one Trainer, and patches Trainer methods that have no callback hook.

    Only weak references to the Trainer and the callback are kept, so that deleting the Trainer closes its connection.

    Args:
        trainer: The Trainer.
        callback: The callback that owns this adapter.
        plugin: The syncer's address and this learner's id.
        distributes: Whether the syncer distributes the training data.
    """

    def __init__(self, trainer: Trainer, callback: TrainerCallback, plugin: DiLoCoPlugin, *, distributes: bool) -> None:
        self.member: Membership | None = None  # during train()
        self._reference = weakref.ref(trainer)
        self._callback = weakref.ref(callback)
        self._plugin = plugin
        self._distributes = distributes
        self._num_epochs = 0  # that the script asks for, if the data is distributed
        self._num_steps = 0  # of this train() call
        self._num_tokens_seen = 0  # Trainer's count after the last completed step
        self._evaluations = Evaluations(trainer)
        self._outputs: Outputs | None = None
        self._data: TrainerData | None = None
        self._epochs: RunEpochs | None = None
        self._unused_pass: UnusedPass | None = None
        self.clipping: TrainerClipping | None = None
        self._loss: RecentLoss  # during train()
        self._hooks = Hooks()  # likewise
        self._steps: RunSteps | None = None
        self._warnings: StepWarnings | None = None
        self._console = Console()
        self._missed_steps: MissedSteps | None = None
        self._last_step: LastStep | None = None
        # This finishes or leaves the run. It is set at the last step.
        self._ending: Callable[[], None] | None = None
        self._has_warned_of_schedule = False
        self._has_loaded_best = False
        self._ended_with_global: bool | None = None  # None until train() has ended
        self._used_patches: set[str] = set()
        check_call(Trainer, "_save_checkpoint", trainer.model, None)  # on preemption
        check_call(Trainer, "save_model", _internal_call=True)  # before an upload
        self._prepare_arguments()
        Override(trainer, "set_initial_training_values", self._set_initial_training_values)
        Override(trainer, "_load_from_checkpoint", self._load_from_checkpoint)
        Override(trainer, "_save_checkpoint", self._save_checkpoint)
        Override(trainer, "_maybe_log_save_evaluate", self._maybe_log_save_evaluate)
        Override(trainer, "_load_best_model", self._load_best_model)

    @property
    def trainer(self) -> Trainer:
        """The Trainer that this adapter belongs to."""
        return cast(Trainer, self._reference())

    def begin(self, objects: Mapping[str, Any], make_link: Callable[[], LearnerLink] | None) -> None:
        """Join the run with the ``objects`` of ``on_train_begin``, and block until it starts.

        This is called again on each ``train()`` call or out-of-memory retry.
        """
        self.close()
        trainer, callback = self.trainer, self._callback
        args, state = trainer.args, trainer.state
        use_learner_directory(args, self._plugin.learner_id)
        _warn_of_moving_reference(trainer)
        saved = saved_position(state)
        self._has_loaded_best = False
        self._ended_with_global = None
        self._num_steps = 0
        self._num_tokens_seen = state.num_input_tokens_seen
        self._evaluations.reset()
        state.num_train_epochs = self._num_epochs or state.num_train_epochs
        optimizer, scheduler, dataloader = map(objects.get, ("optimizer", "lr_scheduler", "train_dataloader"))
        script = JoiningScript(
            total_steps=state.max_steps,
            steps_from_epochs=args.max_steps <= 0,
            resumed_at=saved["global_step"],
            resumed_from=saved.get("run_key", ""),
            recipe_position=take_recipe_position(saved),
            work_record=last_position(trainer).get("work", ""),
            processing_class=objects.get("processing_class"),
            accelerator=trainer.accelerator,
            optimizer=optimizer,
            scheduler=scheduler,
            phases=trainer_phases(trainer),
            step=trainer_step(trainer)._replace(may_shrink=args.auto_find_batch_size),
        )
        member = Membership(
            objects["model"],
            self._plugin,
            script,
            link=make_link() if make_link else None,
            is_training=lambda frame: serves(callback(), frame),  # the signal handler outlives a train() that raises
            source=partial(trainer_source, trainer, dataloader) if self._distributes else None,
            own_epoch=lambda: int(state.epoch or 0),
        )
        member.join()
        self.member = member
        member.shutdown.evaluate = partial(self._evaluations.evaluate_for_syncer, weakref.proxy(member))
        self._hooks.callback(member.end)
        check_sequence_parallelism(trainer, is_distributed=member.feed is not None)
        protect_checkpoints(trainer, member)
        self._evaluations.begin(member)
        forget_rolled_back(saved, member, optimizer)
        depends_on_length = args.max_steps <= 0 and args.lr_scheduler_type != SchedulerType.CONSTANT
        if depends_on_length and member.position.unit is Unit.STEPS and state.is_world_process_zero:
            warn_of_length(state.max_steps, member.learner.total_steps, stacklevel=3)
        self._order_data(member, dataloader)
        if member.feed is not None:
            self._data = TrainerData(trainer, member, self._hooks, ends_epochs=bool(self._num_epochs))
            self._epochs = RunEpochs(trainer, member, self._hooks)
            self._unused_pass = UnusedPass(trainer, dataloader, member.feed, self._hooks)
            self._hooks.override(trainer, "get_batch_samples", self._get_batch_samples)
        else:
            end_epochs_together(trainer, dataloader, member, self._hooks)
        resumed_at = state.global_step
        self._steps = RunSteps(trainer, member, has_epoch_limit=not self._num_epochs)
        if self._steps.skips_steps:
            self._missed_steps = MissedSteps(
                trainer.callback_handler,
                resumed_at,
                member.data.gather,
                self._hooks,
                member.parameters.trainable.values(),
            )
        self._warnings = StepWarnings(trainer, member, self._missed_steps)
        self._console.begin(trainer, member.position.share_of_steps, member.position.num_run_steps)
        self._last_step = LastStep(member)
        self._hooks.override(trainer.callback_handler, "on_step_end", self._on_step_end)
        # This follows `TrainerData`, so that it sees the loss of a divided step after its correction.
        self._loss = RecentLoss(trainer, self._hooks)
        self.clipping = TrainerClipping(trainer, member.learner, self._hooks)  # last, so that it sees empty batches
        self._has_warned_of_schedule = self._has_warned_of_schedule or warn_if_stuck(scheduler, stacklevel=3)
        put_first(trainer, cast(TrainerCallback, callback()))
        self._outputs = Outputs.begin(trainer, member.learner.run_key)

    def after_step(self, *, was_skipped: bool) -> None:
        """Exchange pending updates with the syncer, before the script's callbacks see this step."""
        member, state, control = self.member, self.trainer.state, self.trainer.control
        if member is None or self._steps is None or member.has_ended:
            return
        self._num_steps += 1
        if member.feed is not None:
            self._check_patches()
        self._num_tokens_seen = state.num_input_tokens_seen
        is_last = control.should_training_stop and state.global_step >= state.max_steps
        with self._saving_on_failure():
            continues = member.record_step(loss=self._loss.step(), is_last=is_last, was_skipped=was_skipped)
        saved_position(state).update(run_position(member))
        if self._data is not None and self._epochs is not None:
            self._data.after_step(control)
            self._epochs.after_step()
        self._steps.after_step(is_last=is_last or not (continues or member.stop_requested))
        self._console.advance(member.position.share_of_steps, member.position.num_run_steps)
        if not continues and not is_last:
            _stop(self.trainer)
        if not continues:
            self._ending = member.shutdown.finish
        elif is_last:
            self._ending = member.end_loop
        else:
            member.evaluate(member.shutdown.evaluate)
        if member.learner.take_save_wanted():
            control.should_save = True
        if member.stop_requested:
            self._ending = self._ending or member.shutdown.drain
            control.should_training_stop = control.should_save = True
        if self._ending and self._warnings and self._last_step:
            self._warnings.before_end()
            if self._last_step.may_finish_first():
                self._last_step.finish_first(partial(self._end_if_due, member, control))

    def _on_step_end(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Surround the ``on_step_end`` of all callbacks."""
        member, steps, step_warnings, last_step = self.member, self._steps, self._warnings, self._last_step
        if member is None or steps is None or step_warnings is None or last_step is None:
            return original(*args, **kwargs)
        steps.prevent_stop()
        with last_step.around_callbacks():
            control = original(*args, **kwargs)
        steps.skip_missed()
        if self._missed_steps is not None:
            self._missed_steps.after_step(self.trainer.state.global_step)
        step_warnings.after_step()
        self._end_if_due(member, control)
        return control

    def _end_if_due(self, member: Membership, control: TrainerControl) -> None:
        """Finish or leave after the last step, so that Trainer's last evaluation and save see the global model."""
        ending, self._ending = self._ending, None
        if ending is None:
            return
        with self._saving_on_failure():
            ending()
        control.should_training_stop = True
        if member.learner.take_save_wanted() or member.stop_requested:
            control.should_save = True
        if member.stop_requested:
            member.shutdown.drain()

    def after_micro_batch(self) -> None:
        """Abandon a long step if the learner is being preempted."""
        if self.member is not None and self.member.shutdown.abandons_step():
            self.trainer.state.num_input_tokens_seen = self._num_tokens_seen
            self._exit_preempted(self.member, after=None)

    def after_prediction(self) -> None:
        """Abort the evaluation if the learner is being preempted."""
        if self.member is not None and self.member.shutdown.abandons_evaluation():
            if self._evaluations.is_swapped:
                raise EvaluationAborted
            self._exit_preempted(self.member, after=None)

    def extend_logs(self, logs: dict[str, Any]) -> None:
        """Add the run's metrics to training logs, and ``eval_of_global_model`` to evaluation logs."""
        member, state = self.member, self.trainer.state
        added: dict[str, float] = {}
        if self._evaluations.is_running:
            is_global = member.holds_global or self._evaluations.is_swapped if member else self._ended_with_global
            if is_global is not None:
                added = {OF_GLOBAL_MODEL: int(is_global)}
        elif member is not None:
            self._loss.put_logged(logs.get("loss"))
            added = member.learner.metrics()
            if logs.get("learning_rate"):
                added["learning_rate"] = logs["learning_rate"] * member.learner.schedule.rate_factor
            if "train_loss" in logs and self._steps is not None:
                added["train_loss"] = self._steps.mean_loss(logs["train_loss"])
        logs.update(added)
        if state.log_history and state.log_history[-1].get("step") == state.global_step:
            state.log_history[-1].update(added)  # Trainer has already copied the logs

    def end(self) -> None:
        """Leave the run and allow results to be copied to the shared ``output_dir``. If preempted, exit instead."""
        member = self.member
        if member is None:
            return
        self._end_loop(member)
        if member.holds_global:
            self._console.complete()
        member.shutdown.keep_global(self.trainer.state.best_model_checkpoint if self._has_loaded_best else None)
        if member.stop_requested:
            self._exit_preempted(member, after=self._callback())
        assert self._outputs is not None
        score = self._evaluations.best_score if self._has_loaded_best else None
        is_global = score is not None if self._has_loaded_best else member.holds_global
        self._outputs.end(
            is_global=member.holds_global,
            uploads=member.learner.uploads,
            step=member.learner.global_step,
            best_score=score,
            num_steps=self._num_steps,
        )
        self.close()
        self._ended_with_global = is_global

    def close(self) -> None:
        """Disconnect and remove the overrides installed for the current ``train()`` call. Idempotent."""
        self._hooks.close()
        self.member = self._epochs = self._data = self._unused_pass = None
        self._steps = self._missed_steps = self._last_step = self._warnings = self._ending = None

    def _check_patches(self) -> None:
        """Raise ``UnsupportedError`` if Trainer has bypassed a method that supplies its batches or ends its epochs."""
        for name, first_step in _ESSENTIAL_PATCHES.items():
            if self._num_steps == first_step and name not in self._used_patches:
                raise UnsupportedError(
                    f"This Trainer does not call {name}, so its data cannot be distributed. If it uses the standard "
                    f"training loop, run `pip install transformers=={TESTED_VERSIONS['transformers']}`. Otherwise, "
                    "set HF_DILOCO_DISTRIBUTE_DATA=0, and give each learner its own data."
                )

    def _prepare_arguments(self) -> None:
        trainer = self.trainer
        if trainer.model is not None:
            check_parallel_sizes(trainer.model)
        check_sequence_parallelism(trainer, is_distributed=self._distributes)
        use_learner_directory(trainer.args, self._plugin.learner_id)
        separate_trackers(trainer, self._plugin.learner_id)
        link_user_files(trainer.args)
        apply_epochs(trainer, self._plugin.epochs)
        if getattr(trainer, "is_distributed_loading_by_transformers", False):
            trainer.args.save_only_model = True  # Trainer cannot save its optimizer, and preemption needs a checkpoint

    def _set_initial_training_values(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._prepare_arguments()  # the script may have changed them
        values = original(*args, **kwargs)
        self._num_epochs = values[0] if self._distributes else 0
        return (UnboundedEpochs(values[0]), *values[1:]) if self._distributes else values

    def _get_batch_samples(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._used_patches.add("get_batch_samples")
        with self._saving_on_failure():
            return original(*args, **kwargs)

    def _saving_on_failure(self) -> AbstractContextManager[None]:
        assert self.member is not None
        return saving_on_failure(self.member, self._save)

    def _save(self) -> str:
        """Save a checkpoint of the current step, unless Trainer has done so, and return its path."""
        trainer = self.trainer
        if self._evaluations.last_saved[0] != trainer.state.global_step:
            save(trainer)
        return f"{trainer.args.output_dir}/checkpoint-{trainer.state.global_step}"

    def _save_checkpoint(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        if self.member is not None:
            saved_position(self.trainer.state).update(checkpoint_position(self.member))
        original(*args, **kwargs)

    def _load_from_checkpoint(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        if not is_split_at_load(self.trainer.model):
            original(*args, **kwargs)
        load_all(self.trainer, args[0] if args else kwargs["resume_from_checkpoint"])  # a new run starts from it

    def _maybe_log_save_evaluate(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        self._used_patches.add("_maybe_log_save_evaluate")
        member, call = self.member, partial(original, *args, **kwargs)
        if member is None:
            call()
            return
        try:
            self._evaluations.log_save_evaluate(member, call)
            for _ in self._epochs.ends() if self._epochs else ():
                self._evaluations.log_save_evaluate(member, call)
        except EvaluationAborted:
            self._exit_preempted(member, after=None)

    def _load_best_model(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        if self.member is not None:
            self._end_loop(self.member)  # the unmerged steps are in the model that is about to be replaced
            if self.member.stop_requested:
                return
        if not is_split_at_load(self.trainer.model):
            original(*args, **kwargs)
        load_all(self.trainer, str(self.trainer.state.best_model_checkpoint))
        self._has_loaded_best = True

    def _end_loop(self, member: Membership) -> None:
        """Send the remaining local progress to the syncer after Trainer's last optimizer step. Idempotent."""
        trainer = self.trainer
        is_training = not (member.stop_requested or member.has_ended)
        if is_training and self._warnings:
            self._warnings.before_end()
        if is_training and trainer.control.should_training_stop:
            member.shutdown.leave("training ended early at this learner", is_early_stop=True)
            best = trainer.state.best_model_checkpoint if trainer.args.load_best_model_at_end else None
            keeps = f"is its best checkpoint ({best})" if best else "keeps its local parameters"
            warnings.warn(
                f"training ended early at this learner. Its model {keeps}. The global model "
                "is written to `model` in the run directory when the run ends; use `hf-diloco export` to get it "
                "earlier.",
                DiLoCoWarning,
                stacklevel=4,
            )
        elif is_training:  # the data ran out
            with self._saving_on_failure():
                member.end_loop()
        if member.stop_requested:
            member.shutdown.drain()

    def _order_data(self, member: Membership, dataloader: Any) -> None:
        """Give this learner its own shuffling seed if the data is not distributed. The seed is preserved on resume."""
        args, state = self.trainer.args, self.trainer.state
        saved = saved_position(state)
        if state.global_step == 0:
            saved["from_step"] = member.learner.global_step
        if member.feed is None:  # Trainer has already read args.data_seed
            assert self._plugin.learner_id is not None
            seed = args.seed if args.data_seed is None else args.data_seed
            reseed(dataloader, data_seed(seed, self._plugin.learner_id, saved.get("from_step", 0)))

    def _exit_preempted(self, member: Membership, *, after: TrainerCallback | None) -> NoReturn:
        """Handle preemption: send the remaining progress, save a checkpoint, fire ``on_train_end`` and exit."""

        def close() -> None:
            self.close()
            end_training(self.trainer, after=after)

        member.shutdown.exit(self._save, close)


def put_first(trainer: Trainer, callback: TrainerCallback) -> None:
    """Insert a callback right after ``DefaultFlowCallback``, so that it can add metrics before they are logged."""
    handler = trainer.callback_handler
    others = [one for one in handler.callbacks if one is not callback]
    place = 1 if others and isinstance(others[0], DefaultFlowCallback) else 0
    handler.callbacks = [*others[:place], callback, *others[place:]]  # an event may be iterating over the old list


def save(trainer: Trainer) -> None:
    """Write a checkpoint of the current step, as Trainer does for ``should_save``."""
    assert trainer.model is not None
    trainer._save_checkpoint(trainer.model, None)
    trainer.callback_handler.on_save(trainer.args, trainer.state, trainer.control)


def end_training(trainer: Trainer, *, after: TrainerCallback | None) -> None:
    """Call ``on_train_end`` on all callbacks or, if ``after`` is given, only on the callbacks that follow it."""
    handler = trainer.callback_handler
    callbacks = handler.callbacks
    handler.callbacks = callbacks[callbacks.index(after) + 1 :] if after is not None else callbacks
    try:
        handler.on_train_end(trainer.args, trainer.state, trainer.control)
    finally:
        handler.callbacks = callbacks


def _warn_of_moving_reference(trainer: Trainer) -> None:
    if getattr(trainer.args, "sync_ref_model", False) and trainer.args.process_index == 0:
        logger.warning(
            "With sync_ref_model=True, each learner moves its own reference model, which is neither shared nor saved. "
            "A learner that restarts or joins late begins with the original one, and so trains toward a different "
            "objective. To avoid that, set sync_ref_model=False."
        )


def _stop(trainer: Trainer) -> None:
    """Stop training at this step, and request the evaluation and checkpoint that Trainer runs at its last step."""
    args = trainer.args
    trainer.control.should_training_stop = True
    if args.eval_strategy == IntervalStrategy.STEPS and args.eval_delay <= trainer.state.global_step:
        trainer.control.should_evaluate = True
    if args.save_strategy == SaveStrategy.STEPS:
        trainer.control.should_save = True
