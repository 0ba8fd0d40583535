"""Owns Trainer's step: wraps each of its methods once, and decides after each step whether training continues.

No other module writes Trainer's counters or its ``control``. The helpers in ``TrainerSession`` return values instead.
"""

import sys
import weakref
from collections.abc import Callable, Mapping
from contextlib import closing
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import Any, NoReturn, cast

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_callback import DefaultFlowCallback
from transformers.trainer_utils import IntervalStrategy, SaveStrategy

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import DiLoCoError, IncompleteResultError, UnsupportedError
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.overrides import Hooks, Override, temporarily
from hf_diloco.integrations.shared.position import checkpoint_position, forget_rolled_back, run_position
from hf_diloco.integrations.shared.saving.missed_training import MissedTraining
from hf_diloco.integrations.shared.saving.rescue import saving_on_failure
from hf_diloco.integrations.trainer.console import Console
from hf_diloco.integrations.trainer.data import UnboundedEpochs, may_run_out_unevenly, trainer_source
from hf_diloco.integrations.trainer.evaluation import OF_GLOBAL_MODEL, EvaluationAborted, Evaluations
from hf_diloco.integrations.trainer.known_losses import known_loss
from hf_diloco.integrations.trainer.saving.checkpoints import (
    is_split_at_load,
    load_all,
    load_own_checkpoint,
    protect_checkpoints,
    saved_position,
)
from hf_diloco.integrations.trainer.saving.directories import use_learner_directory
from hf_diloco.integrations.trainer.saving.last_checkpoint import publish_checkpoint
from hf_diloco.integrations.trainer.saving.outputs import Outputs
from hf_diloco.integrations.trainer.saving.user_files import claim_directory, unlink_checkpoints
from hf_diloco.integrations.trainer.sequence_parallel import check_sequence_parallelism
from hf_diloco.integrations.trainer.session import TrainerSession, describe_script, prepare_arguments
from hf_diloco.integrations.trainer.stack import serves
from hf_diloco.libraries import TESTED_VERSIONS, check_call
from hf_diloco.links.base import LearnerLink
from hf_diloco.protocol.learner import script_steps as steps

# Each with the step by whose `on_step_end` Trainer has called it.
_ESSENTIAL_PATCHES = {"get_batch_samples": 1, "_maybe_log_save_evaluate": 2}
_UNTRAINED = "num_untrained_steps"  # In a checkpoint's position, its count less the steps that have read data.
_INTERRUPTION = "interruption"  # likewise, if it was saved on a preemption or a stop
# Each flag of `TrainerControl`, with the prefix of its strategy and its interval.
_REQUESTS = {"should_log": "logging", "should_evaluate": "eval", "should_save": "save"}


class Decision(Enum):
    """What a learner does after a step. It follows from values that are the same on all ranks."""

    CONTINUE = auto()
    FINISH = auto()  # The run or Trainer has no step left. Wait for the final global model.
    STOP_EARLY = auto()  # A callback has stopped training. Send the unmerged steps, and wait for the global model.
    DRAIN = auto()  # The learner is preempted or the run is stopped. Send the unmerged steps, save and exit.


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
        self._num_epochs = 0  # that the script asks for, if the run decides when they end
        self._session: TrainerSession  # exists while `member` is set
        self._outputs: Outputs  # from the first train() call on
        self._hooks = Hooks()  # of the current train() call
        self._decision = Decision.CONTINUE  # until it has been carried out
        self._evaluations = Evaluations(trainer)
        self._console = Console()
        self._ended_with_global: bool | None = None  # None until train() has ended
        self._used_patches: set[str] = set()
        check_call(Trainer, "_save_checkpoint", trainer.model, None)  # on preemption
        check_call(Trainer, "save_model", _internal_call=True)  # before an upload
        prepare_arguments(trainer, plugin, distributes=distributes)
        Override(trainer, "evaluate", self._evaluations.evaluate)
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
        state, dataloader = trainer.state, objects.get("train_dataloader")
        use_learner_directory(trainer.args, self._plugin.learner_id)
        self._ended_with_global = None
        self._decision = Decision.CONTINUE
        self._evaluations.reset(trainer)
        state.num_train_epochs = self._num_epochs or state.num_train_epochs
        member = Membership(
            objects["model"],
            self._plugin,
            describe_script(trainer, objects, follows_length=bool(self._num_epochs)),
            link=make_link() if make_link else None,
            is_training=lambda frame: serves(callback(), frame),  # the signal handler outlives a train() that raises
            source=partial(trainer_source, trainer, dataloader) if self._distributes else None,
            own_epoch=lambda: int(state.epoch or 0),
            known_loss=known_loss(trainer),
        )
        missed = MissedTraining(objects["model"])
        member.learner.load_own_checkpoint = partial(load_own_checkpoint, weakref.proxy(trainer), weakref.proxy(member))
        self._evaluations.before_join(member)
        member.join()
        missed.record_join(member.num_missed_steps)
        self._hooks.callback(member.end)
        self._hooks.callback(unlink_checkpoints, trainer.args)
        # The member must not keep this object alive, because its collection closes the connection.
        member.shutdown.evaluate = partial(TrainerAdapter._evaluate_for_syncer, weakref.proxy(self))
        check_sequence_parallelism(trainer, is_distributed=member.feed is not None)
        claim_directory(trainer.args, member.learner.ancestry.run_id)
        first_step = steps.first_step(
            member.position,
            state.global_step,
            member.num_missed_steps,
            steps.Interruption(*saved_position(state).pop(_INTERRUPTION, ())),
            has_epoch_limit=not self._num_epochs,
            has_ended=member.has_ended,
        )
        protect_checkpoints(trainer, member, first_step)
        self._evaluations.begin(member)
        forget_rolled_back(saved_position(state), member, objects.get("optimizer"))
        self._session = TrainerSession(
            trainer, member, dataloader, self._hooks, first_step=first_step, ends_epochs=bool(self._num_epochs)
        )
        self.member = member
        self._wrap_step(dataloader)
        state.max_steps = steps.first_max_steps(
            member.position, first_step, state.max_steps, member.learner.global_step
        )
        if member.position.has_script_length and not member.position.has_fixed_steps:
            # Intervals may be given as fractions of the run.
            state.compute_steps(trainer.args, state.max_steps)  # type: ignore[no-untyped-call]
        if self._session.epochs:
            state.epoch = self._session.epochs.epoch
        if state.global_step:
            self._skip_missed_steps()
        self._console.begin(trainer, member.position.share_of_steps, member.position.num_run_steps)
        put_first(trainer, cast(TrainerCallback, callback()))
        self._outputs = Outputs.begin(trainer, member.learner.run_key, missed)
        if self._session.repeated_start:
            self._session.repeated_start.before("on_train_begin")

    def _wrap_step(self, dataloader: Any) -> None:
        trainer, handler, wrap = self.trainer, self.trainer.callback_handler, self._hooks.override
        wrap(trainer, "training_step", self._training_step)
        wrap(handler, "call_event", self._call_event)
        wrap(handler, "on_step_end", self._on_step_end)
        wrap(handler, "on_train_end", self._on_train_end)
        if self._session.data or may_run_out_unevenly(trainer, dataloader):
            wrap(trainer, "get_batch_samples", self._get_batch_samples)
        if self._is_stream and not self._session.data:
            wrap(trainer, "get_batch_samples", self._end_epoch_with_stream)
        if not self._session.data and (num_untrained := saved_position(trainer.state).get(_UNTRAINED)):
            wrap(trainer, "_run_epoch", partial(self._run_own_epochs, trainer.state.global_step - num_untrained))
        if self._session.epochs:
            wrap(handler, "on_epoch_begin", self._on_epoch_begin)
            wrap(handler, "on_epoch_end", lambda original, args, state, control: control)

    # --------------------------------------------------------------------------------------- a step, in Trainer's order

    def _run_own_epochs(self, num_trained: int, original: Callable[..., Any], *, epoch: int, **kwargs: Any) -> None:
        """Resume undistributed data after the steps that were really trained on it, and not at Trainer's count."""
        trainer, counted_epoch = self.trainer, kwargs["epochs_trained"]
        first_epoch, num_steps = divmod(num_trained, kwargs["num_update_steps_per_epoch"])
        num_batches = 0 if trainer.args.ignore_data_skip else num_steps * trainer.args.gradient_accumulation_steps
        kwargs |= {"epochs_trained": first_epoch, "steps_trained_in_current_epoch": num_batches}
        left_out = range(first_epoch, epoch) if epoch == counted_epoch else ()  # by Trainer's loop
        for earlier_epoch in left_out:
            original(epoch=earlier_epoch, **kwargs)
            if trainer.control.should_training_stop:
                return
            self._send("on_epoch_begin")
        original(epoch=epoch + max(first_epoch - counted_epoch, 0), **kwargs)

    def _call_event(self, original: Callable[..., Any], event: str, *args: Any, **kwargs: Any) -> Any:
        session = self._session
        if event == "on_step_begin" and session.is_holding:  # The callbacks have seen this step begin.
            return self.trainer.control
        if (start := session.repeated_start) is None:
            return original(event, *args, **kwargs)
        start.undo()  # Trainer was in the middle of `on_train_begin` when this method was installed.
        if event != "on_step_begin":
            return original(event, *args, **kwargs)
        session.repeated_start = None
        start.before(event)
        control = original(event, *args, **kwargs)
        start.undo()
        return control

    def _on_epoch_begin(self, original: Callable[..., Any], *_: Any) -> TrainerControl:
        assert self._session.unused_pass is not None
        self._check_epoch_stop()
        self.trainer.control.should_epoch_stop = False
        self._begin_epoch()
        self._session.unused_pass.is_starting = True
        return self.trainer.control

    def _get_batch_samples(
        self, original: Callable[..., Any], epoch_iterator: Any, num_batches: int, *args: Any, **kwargs: Any
    ) -> Any:
        session = self._session
        if session.data is None or session.unused_pass is None:
            batches = session.member.data.on_all_ranks(epoch_iterator, num_batches)
            return original(iter(batches), num_batches, *args, **kwargs)
        self._used_patches.add("get_batch_samples")
        session.unused_pass.is_starting = False
        with saving_on_failure(session.member, self._save):
            batches, num_items = session.data.batches(original, num_batches, *args, **kwargs)
        if not batches:  # The run has ended while `Membership.next_batch` waited for data.
            self.trainer.control.should_training_stop = True
            self._watch_last_events()
            if session.num_steps and session.member.holds_global and session.member.position.shares_steps:
                state = self.trainer.state
                state.max_steps = steps.final_step(session.member.position, state.global_step)
                session.num_empty_steps = state.max_steps - state.global_step
        return batches, num_items

    def _end_epoch_with_stream(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        batches, num_items = original(*args, **kwargs)
        if not batches:
            self.trainer.control.should_epoch_stop = True
        return batches, num_items

    def _training_step(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        session = self._session
        loss = session.data.training_step(original, *args, **kwargs) if session.data else original(*args, **kwargs)
        session.loss.add_batch(loss)
        session.clipping.after_backward()
        return loss

    def after_micro_batch(self) -> None:
        """Abandon a long step if the learner is being preempted."""
        if self.member is not None and self.member.shutdown.abandons_step():
            self.trainer.state.num_input_tokens_seen = self._session.num_tokens_seen
            self._exit_preempted()

    def before_optimizer_step(self, model: Any) -> None:
        """Clip the gradients as for the combined batch of all learners, and keep the rates of a held step."""
        if self.member is None:
            return
        session = self._session
        session.clipping.clip(model.parameters())
        if session.is_holding:
            session.held_rates.restore()
        else:
            session.held_rates.record(self.trainer.optimizer, self.trainer.lr_scheduler)

    def _on_step_end(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Report a trained step to the run, and end the script's step unless the count is held."""
        session = self._session
        session.stale_copies.release()
        self._skip_missed_steps()
        if not session.member.has_ended:
            self._record_step()
        if session.is_holding:
            self._decide()
            self._carry_out(self.trainer.control)
        else:
            self._end_step(partial(original, *args, **kwargs))
        return self.trainer.control

    def _record_step(self) -> None:
        """Exchange pending updates with the syncer, and choose the steps that the script sees next."""
        trainer, session, member = self.trainer, self._session, self._session.member
        state, position = trainer.state, member.position
        session.num_steps += 1
        session.num_tokens_seen = state.num_input_tokens_seen
        if session.data:
            self._check_patches()
        session.is_own_last = steps.is_own_last(position, state.global_step, state.max_steps)
        was_skipped = getattr(trainer.callback_handler.optimizer, "step_was_skipped", False)
        with saving_on_failure(member, self._save):
            session.has_work = member.record_step(
                loss=session.loss.step(), is_last=session.is_own_last, was_skipped=was_skipped
            )
        is_last = session.is_own_last or not (session.has_work or member.stop_requested)
        if is_last:
            target = steps.final_step(position, state.global_step - 1)
        elif member.stop_requested or trainer.control.should_training_stop:
            target = steps.interrupted_step(position, state.global_step - 1)
        else:
            target = steps.next_step(position, state.global_step - 1)
        if session.num_steps > 1 and "_maybe_log_save_evaluate" not in self._used_patches:
            self._add_steps(max(target - state.global_step, 0))  # Only that method can take empty steps.
        session.is_holding = target < state.global_step
        if session.is_holding:
            self._add_steps(-1)
        session.num_empty_steps = target - state.global_step
        state.max_steps = steps.max_steps(position, target, state.max_steps, is_last=is_last)
        saved_position(state).update(run_position(member))
        session.has_ended_epoch = session.data is not None and session.data.after_step()
        if session.has_ended_epoch:
            trainer.control.should_epoch_stop = True
        if session.epochs:
            state.epoch = session.epochs.after_step(state.epoch or 0)
        self._console.advance(position.share_of_steps, position.num_run_steps)

    def _end_step(self, send: Callable[[], TrainerControl]) -> None:
        """Surround ``on_step_end``, which calls ``DefaultFlowCallback``, :meth:`after_step` and the other callbacks."""
        trainer, session, state = self.trainer, self._session, self.trainer.state
        step = state.global_step
        trainer.control = send()
        if session.begins_again:  # See `after_step`.
            session.begins_again = False
            state.global_step = step
        session.stale_copies.after_event()
        if not session.num_empty_steps:
            session.last_step.after_callbacks()
        session.warnings.after_step()
        session.unfreezing.after_step()
        self._carry_out(trainer.control)
        self._watch_last_events()

    def _take_empty_step(self) -> None:
        session, state = self._session, self.trainer.state
        try:
            self._send("on_step_begin")
            session.is_holding = False
            session.num_empty_steps -= 1
            self._add_steps(1)
            if session.epochs:
                state.epoch = session.epochs.after_step(state.epoch or 0)
            self._end_step(partial(self._send, "on_step_end"))
        except Exception as error:
            if not isinstance(error, DiLoCoError):
                error.add_note(
                    "This was an empty step of hf-diloco. Code that needs a batch can use on_optimizer_step."
                )
            raise

    def _watch_last_events(self) -> None:
        """Follow what callbacks write into the final model, if it has arrived."""
        session = self._session
        if session.last_step.has_later_callbacks and session.last_step.watch():
            session.stale_copies.before_last_events()

    def after_step(self) -> None:
        """Complete the requests of ``DefaultFlowCallback``, before the script's callbacks see the end of a step."""
        member, trainer = self.member, self.trainer
        if member is None:
            return
        session, state, control = self._session, trainer.state, trainer.control
        for flag in _superseded_requests(trainer.args, state, session.num_empty_steps):
            setattr(control, flag, False)
        while session.deferred_requests:
            setattr(control, session.deferred_requests.pop(), True)
        if not session.num_empty_steps:
            self._decide()
        is_last = bool(control.should_training_stop)
        has_left = member.has_ended and not member.holds_global
        if (is_last or control.should_evaluate) and not has_left:
            session.stale_copies.before_event("on_step_end", is_last=is_last)
            self._evaluations.before_callbacks(member)
        # Without a checkpoint, the callbacks have seen step 0 begin. Many set themselves up in that step.
        if session.begins_again and state.global_step < state.max_steps:
            state.global_step = 1

    def _decide(self) -> None:
        """Decide whether the learner trains another step."""
        session, member, control = self._session, self._session.member, self.trainer.control
        if member.has_ended:
            return
        if session.is_own_last:
            self._decision = Decision.FINISH
        elif not session.has_work:
            self._decision = Decision.FINISH
            _request_last_results(self.trainer)
        else:
            session.lagging_rate.check()
            member.evaluate(member.shutdown.evaluate)
            self._decision = Decision.DRAIN if member.stop_requested else Decision.CONTINUE

        if member.learner.take_save_wanted() or member.stop_requested:
            control.should_save = True
        if self._decision is not Decision.CONTINUE:
            control.should_training_stop = True
            # If this declines, the decision is carried out after the script's callbacks.
            session.last_step.finish_first(partial(self._carry_out, control))

    def _maybe_log_save_evaluate(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        """Log, evaluate and save for this step, and take the empty steps that follow it."""
        self._used_patches.add("_maybe_log_save_evaluate")
        trainer, call = self.trainer, partial(original, *args, **kwargs)
        if self.member is None:
            call()
            return
        session = self._session
        if session.num_empty_steps and session.member.has_ended:  # `_get_batch_samples` has stopped Trainer's loop.
            trainer.control.should_training_stop = False
        elif session.is_holding and not trainer.control.should_training_stop:
            session.deferred_requests.update(flag for flag in _REQUESTS if getattr(trainer.control, flag))
        else:
            self._carry_out_requests(call)
        while session.num_empty_steps and not trainer.control.should_training_stop:
            self._take_empty_step()
            self._carry_out_requests(call)
        session.num_empty_steps = 0

    def _carry_out_requests(self, call: Callable[[], None]) -> None:
        """Log, evaluate and save for a step, and again for each epoch that ends with it."""
        member = self._session.member
        is_due = True
        while is_due:
            if member.stop_requested and member.has_ended:  # the learner is about to exit
                self._record_interruption()
                self.trainer.control.should_evaluate = False
            is_stale = False
            if self.trainer.control.should_evaluate:  # The score must not be taken for that of the unedited model.
                is_last = self.trainer.control.should_training_stop
                is_stale = self._session.stale_copies.before_evaluation(is_last=is_last)
                self._session.last_step.after_callbacks()
            try:
                self._evaluations.log_save_evaluate(member, call, is_stale=is_stale)
            except EvaluationAborted:
                self._exit_preempted()
            is_due = self._end_epoch()
        if not self.trainer.control.should_training_stop:
            self._session.stale_copies.release()
            self._begin_epoch()
        elif not member.stop_requested:
            self._evaluations.review_best(member, has_trained=self._session.num_steps > 0)

    def after_prediction(self) -> None:
        """Abort the evaluation if the learner is being preempted."""
        if self.member is not None and self.member.shutdown.abandons_evaluation():
            if self._evaluations.is_swapped:
                raise EvaluationAborted
            self._exit_preempted()

    # ---------------------------------------------------------------------------------------------- the end of training

    def _after_loop(self) -> None:
        """Decide how to end if Trainer has left its loop for a reason of its own. Idempotent."""
        member, control = self._session.member, self.trainer.control
        self._session.stale_copies.undo()
        if member.stop_requested:
            self._decision = Decision.DRAIN
        elif not member.has_ended:
            self._decision = Decision.STOP_EARLY if control.should_training_stop else Decision.FINISH
        self._carry_out(TrainerControl())  # Trainer acts on no further request.
        self._session.last_step.amend()

    def _carry_out(self, control: TrainerControl) -> None:
        """Act on the decision, once. This precedes Trainer's last evaluation and save, which need the global model."""
        member = self._session.member
        decision, self._decision = self._decision, Decision.CONTINUE
        if decision is Decision.CONTINUE:
            return
        self._session.stale_copies.undo()
        self._session.loss.report_last(member)
        with saving_on_failure(member, self._save):
            if decision is Decision.STOP_EARLY:
                member.shutdown.finish(is_early_stop=True)
            elif decision is Decision.FINISH and self._session.has_work:
                member.end_loop()
            elif decision is Decision.FINISH:
                member.shutdown.finish()
        if member.stop_requested:  # A preemption also interrupts the wait for the final model.
            member.shutdown.drain()
        control.should_training_stop = True
        if member.learner.take_save_wanted() or member.stop_requested:
            control.should_save = True

    def end(self) -> None:
        """Leave the run and allow results to be copied to the shared ``output_dir``. If preempted, exit instead."""
        member = self.member
        if member is None:
            return
        self._after_loop()
        if member.holds_global:
            self._console.complete()
        has_loaded_best = self._session.has_loaded_best
        member.shutdown.keep_global(self.trainer.state.best_model_checkpoint if has_loaded_best else None)
        if not member.stop_requested:
            has_loaded_best |= self._evaluations.load_best_of_run(
                member, has_checkpoint=has_loaded_best, has_trained=self._session.num_steps > 0
            )
        if member.stop_requested:
            self._exit_preempted(after=self._callback())
        self._evaluations.end(member)
        if member.holds_global:
            self._publish_last_checkpoint()
        score = self._evaluations.best_score if has_loaded_best else None
        self._outputs.end(member, best_score=score, num_steps=self._session.num_steps)
        self._ended_with_global = score is not None or not has_loaded_best
        if self._session.last_step.awaits_train_end:
            member.heartbeat.stop()  # The script's callbacks may take long.
        else:
            self.close()

    def _publish_last_checkpoint(self) -> None:
        args, step = self.trainer.args, self.trainer.state.global_step
        if args.should_save and self._evaluations.last_saved[0] == step:
            publish_checkpoint(Path(args.output_dir or ".", f"checkpoint-{step}"))
        self._session.member.data.gather(None)  # Any rank may load it next.

    def _on_train_end(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Surround the event, which calls :meth:`end` and then the script's callbacks."""
        trainer, session = self.trainer, self._session
        with closing(self):
            control = original(*args, **kwargs)
            if self.member is not None and session.last_step.awaits_train_end:
                session.last_step.after_train_end()
        if best := self._evaluations.missing_best:
            is_result = best.digest and best.is_exact
            remedy = "Use RUN_DIR/model." if is_result else "Restart the learner that has saved it, and then this one."
            raise IncompleteResultError(
                "The best model of the run could not be downloaded from the syncer, and the script would continue "
                f"with a worse one. {remedy} The best model has {best.description}"
            )
        if session.last_step.must_raise:
            trainer.save_model(_internal_call=True)  # The script's own save will not be reached.
            raise IncompleteResultError(
                "RUN_DIR/model may lack what a callback has changed at the last step. Use the model in "
                f"{trainer.args.output_dir}, which has that change."
            )
        return control

    def _exit_preempted(self, *, after: TrainerCallback | None = None) -> NoReturn:
        """Handle preemption: send the remaining progress, save a checkpoint, fire ``on_train_end`` and exit."""

        def load_best() -> None:
            with temporarily(self, "member", None):  # The checkpoint of the last step is saved.
                self.trainer._load_best_model()

        def close() -> None:
            self._evaluations.upload_before_exit(self._session.member, load_best)
            self.close()
            end_training(self.trainer, after=after)

        self._record_interruption()
        self._session.stale_copies.undo()
        self._session.member.shutdown.exit(self._save, close)

    def _record_interruption(self) -> None:
        """Note in the next checkpoint what a resumed process has to make up for."""
        trainer, saved = self.trainer, saved_position(self.trainer.state)
        # An epoch that a stop cuts short has no evaluation on one machine.
        is_due = trainer.args.eval_strategy == IntervalStrategy.STEPS or float(trainer.state.epoch or 0).is_integer()
        lacks_evaluation = steps.Interruption(*saved.get(_INTERRUPTION, ())).lacks_evaluation
        lacks_evaluation |= is_due and trainer.control.should_evaluate
        saved[_INTERRUPTION] = steps.Interruption(self._session.member.learner.is_suspended, lacks_evaluation)

    def close(self) -> None:
        """Disconnect and remove the overrides installed for the current ``train()`` call. Idempotent."""
        self._hooks.close()
        if self.member is not None:
            self.member = None
            del self._session

    # ---------------------------------------------------------------------------------- what the script's callbacks see

    def _skip_missed_steps(self) -> None:
        self._add_steps(self._session.num_to_skip)
        self._session.num_to_skip = 0

    def _add_steps(self, num_steps: int) -> None:
        """Count steps that this process has not trained or, if the number is negative, take trained ones back."""
        trainer, state = self.trainer, self.trainer.state
        if not num_steps:
            return
        self._session.num_skipped += num_steps
        if not self._session.data:
            saved_position(state)[_UNTRAINED] = saved_position(state).get(_UNTRAINED, 0) + num_steps
        state.global_step += num_steps
        # Trainer divides its sums of losses by the steps since these two.
        trainer._globalstep_last_logged += num_steps
        if hasattr(trainer, "_initial_global_step"):
            trainer._initial_global_step += num_steps

    def _begin_epoch(self) -> None:
        epochs = self._session.epochs
        if epochs and not epochs.is_open:
            epochs.is_open = True
            restarts_loop = self.trainer.control.should_epoch_stop  # the event resets it
            self._send_epoch_event("on_epoch_begin")
            self.trainer.control.should_epoch_stop = restarts_loop

    def _end_epoch(self) -> bool:
        """Send the next ``on_epoch_end`` of the run, and return whether one was due."""
        epochs, state, control = self._session.epochs, self.trainer.state, self.trainer.control
        is_stopping = control.should_training_stop
        if epochs is None or (self._session.num_empty_steps and not (epochs.follows_count or is_stopping)):
            return False
        if (epoch := epochs.next_end(state.epoch or 0, state.global_step, is_stopping=is_stopping)) is None:
            return False
        self._begin_epoch()
        state.epoch = float(epoch)
        epochs.num_ended = int(epoch)
        epochs.is_open = False
        if self.trainer.args.eval_strategy == IntervalStrategy.EPOCH and not self._session.member.has_ended:
            self._session.stale_copies.before_event("on_epoch_end", is_last=False)
            self._evaluations.before_callbacks(self._session.member)
        self._send_epoch_event("on_epoch_end")
        self._session.stale_copies.after_event()
        return True

    def _send_epoch_event(self, event: str) -> None:
        assert self._session.epochs is not None
        with self._session.epochs.preparing_data(self.trainer, event):
            self._send(event)

    def _send(self, event: str) -> TrainerControl:
        trainer, handler = self.trainer, self.trainer.callback_handler
        trainer.control = getattr(type(handler), event)(handler, trainer.args, trainer.state, trainer.control)
        return cast(TrainerControl, trainer.control)

    def extend_logs(self, logs: dict[str, Any]) -> None:
        """Add the run's metrics to training logs, and ``eval_of_global_model`` to evaluation logs."""
        member, state = self.member, self.trainer.state
        added: dict[str, float] = {}
        if self._evaluations.is_running:
            is_global = member.holds_global or self._evaluations.is_swapped if member else self._ended_with_global
            if is_global is not None:
                added = {OF_GLOBAL_MODEL: int(is_global)}
        elif member is not None:
            self._session.loss.put_logged(logs.get("loss"))
            added = member.learner.metrics()
            if logs.get("learning_rate"):
                added["learning_rate"] = logs["learning_rate"] * member.learner.schedule.undamped_factor
            if "train_loss" in logs and self._session.num_skipped and not hasattr(self.trainer, "_initial_global_step"):
                # Older versions of Trainer divide the sum of the losses by all of `global_step`.
                num_steps = state.global_step - self._session.num_skipped
                added["train_loss"] = logs["train_loss"] * state.global_step / num_steps
        logs.update(added)
        if state.log_history and state.log_history[-1].get("step") == state.global_step:
            state.log_history[-1].update(added)  # Trainer has already copied the logs

    # ------------------------------------------------------------------------------ set-up, evaluations and checkpoints

    def _check_patches(self) -> None:
        """Raise ``UnsupportedError`` if Trainer has bypassed a method that supplies its batches or ends its epochs."""
        for name, first_step in _ESSENTIAL_PATCHES.items():
            if self._session.num_steps == first_step and name not in self._used_patches:
                raise UnsupportedError(
                    f"This Trainer does not call {name}, so its data cannot be distributed. If it uses the standard "
                    f"training loop, run `pip install transformers=={TESTED_VERSIONS['transformers']}`. Otherwise, "
                    "set HF_DILOCO_DISTRIBUTE_DATA=0, and give each learner its own data."
                )

    def _check_epoch_stop(self) -> None:
        """Raise ``UnsupportedError`` if a callback has cut short an epoch, which would change the run's length."""
        session = self._session
        is_cut_short = session.num_steps > 0 and self.trainer.control.should_epoch_stop and not session.has_ended_epoch
        if is_cut_short and session.member.position.is_by_epochs:
            raise UnsupportedError(
                "A callback has set control.should_epoch_stop, but the learners share each epoch, so the run would "
                "train more than the script does alone. Set max_steps to the steps that it takes alone, and start a "
                "new run. To end the training, set control.should_training_stop instead."
            )

    def _set_initial_training_values(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        prepare_arguments(self.trainer, self._plugin, distributes=self._distributes)  # the script may have changed them
        values = original(*args, **kwargs)
        # A learner that counts the epochs of its own data ends with them. Any other may have to make up for the rest.
        follows_run = self._distributes or self.trainer.args.max_steps > 0
        self._num_epochs = values[0] if follows_run else 0
        if not follows_run:
            return values
        # Trainer would restart a loader without a length after `max_steps`, which a fast learner exceeds.
        is_attached = self._callback() in self.trainer.callback_handler.callbacks
        num_epoch_steps = UnboundedEpochs(values[1]) if self._is_stream and is_attached else values[1]
        return (UnboundedEpochs(values[0]), num_epoch_steps, *values[2:])

    @property
    def _is_stream(self) -> bool:
        return self._num_epochs == sys.maxsize  # Trainer's value for a loader without a length

    def _evaluate_for_syncer(self) -> tuple[float, float] | None:
        requests = dict(vars(self.trainer.control))
        try:
            return self._evaluations.evaluate_for_syncer(self._session.member)
        finally:
            vars(self.trainer.control).update(requests)

    def _save(self) -> str:
        """Save a checkpoint of the current step, unless Trainer has done so, and return its path."""
        trainer = self.trainer
        if self._evaluations.last_saved[0] != trainer.state.global_step:
            save(trainer)
        return f"{trainer.args.output_dir}/checkpoint-{trainer.state.global_step}"

    def _save_checkpoint(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        unlink_checkpoints(self.trainer.args)
        self._evaluations.before_save()
        if self.member is not None:
            if self.trainer.control.should_training_stop and not self._evaluations.is_swapped:
                self._session.stale_copies.restore()  # For some frameworks, the last checkpoint is the result.
            saved_position(self.trainer.state).update(checkpoint_position(self.member))
        self._evaluations.save_checkpoint(partial(original, *args, **kwargs))

    def _load_from_checkpoint(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        if not is_split_at_load(self.trainer.model):
            original(*args, **kwargs)
        load_all(self.trainer, args[0] if args else kwargs["resume_from_checkpoint"])  # a new run starts from it

    def _load_best_model(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
        if self.member is not None:
            self._after_loop()  # the unmerged steps are in the model that is about to be replaced
            if self.member.stop_requested:
                return
            self._session.has_loaded_best = True
        if not is_split_at_load(self.trainer.model):
            original(*args, **kwargs)
        load_all(self.trainer, str(self.trainer.state.best_model_checkpoint))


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
    first = 0 if after is None else handler.callbacks.index(after) + 1
    with temporarily(handler, "callbacks", handler.callbacks[first:]):
        handler.on_train_end(trainer.args, trainer.state, trainer.control)


def _superseded_requests(args: TrainingArguments, state: TrainerState, num_empty_steps: int) -> list[str]:
    """Return the flags that Trainer sets now and again in the empty steps that follow, for the same weights."""
    flags = []
    for flag, kind in _REQUESTS.items():
        interval = getattr(state, f"{kind}_steps")
        is_by_steps = getattr(args, f"{kind}_strategy") == "steps" and interval
        if is_by_steps and state.global_step % interval == 0 and interval <= num_empty_steps:
            flags.append(flag)
    return flags


def _request_last_results(trainer: Trainer) -> None:
    """Request the evaluation and checkpoint that Trainer runs at its last step."""
    args = trainer.args
    if args.eval_strategy == IntervalStrategy.STEPS and args.eval_delay <= trainer.state.global_step:
        trainer.control.should_evaluate = True
    if args.save_strategy == SaveStrategy.STEPS:
        trainer.control.should_save = True
