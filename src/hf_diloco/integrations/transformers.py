"""Decoupled DiLoCo for ``transformers.Trainer``: one callback."""

from __future__ import annotations

import logging
import math
import warnings
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn, cast

from transformers import Trainer, TrainerCallback, TrainerControl, TrainerState, TrainingArguments
from transformers.trainer_utils import IntervalStrategy, SaveStrategy, SchedulerType

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.data.sharding import data_seed
from hf_diloco.errors import ConfigError, DiLoCoWarning, UnsupportedError
from hf_diloco.integrations.shared.arguments import plugin_of
from hf_diloco.integrations.shared.distribution import wants_distribution
from hf_diloco.integrations.shared.membership import Membership, check_token, reseed
from hf_diloco.integrations.shared.schedules import warn_if_stuck, warn_of_length
from hf_diloco.integrations.trainer.checkpoints import keep_best, load_all
from hf_diloco.integrations.trainer.data import OpenEpochs, TrainerData, trainer_source
from hf_diloco.integrations.trainer.directories import use_learner_directory
from hf_diloco.integrations.trainer.loss import RecentLoss
from hf_diloco.integrations.trainer.outputs import Outputs
from hf_diloco.integrations.trainer.stack import end_training, put_first, resumed_from, save, serves, trainer_above
from hf_diloco.links.base import LearnerLink

logger = logging.getLogger(__name__)

_LAST_WORDS = {"train_runtime", "train_loss", "total_flos"}  # what Trainer logs when it has made its last update
_GLOBAL = "eval_global"  # how the metrics of the global model begin while training goes on
_DATA = "hf-diloco data"  # in trainer_state.json


class _ToldToStop(Exception):
    """Ends an evaluation of the global model."""


class DiLoCoCallback(TrainerCallback):
    """Makes a Trainer one learner of a Decoupled DiLoCo run.

    Give every learner the whole dataset. The syncer distributes it, so ``num_train_epochs`` counts passes of the whole
    run. The learning rate and the end of training follow the run, while ``state.global_step`` counts this learner's own
    steps. When ``train()`` returns, the model holds the global parameters. Evaluation during training uses the local
    ones. Training logs gain ``diloco/*`` metrics, and evaluation logs gain ``eval_of_global_model``.

    ``args.output_dir`` becomes ``{output_dir}/learner-{id}`` and ``args.run_name`` gains the suffix ``-learner-{id}``.
    The original name is the default group in Weights & Biases. What the script saves after training is also copied to
    the original ``output_dir``. With ``push_to_hub``, one learner uploads the final model, but no checkpoints.

    On SIGTERM, or when its ``accelerate launch`` exits, the learner sends its unmerged steps, saves a checkpoint and
    raises ``SystemExit(0)``. A second SIGTERM at least 3 s later ends the process immediately.

    Without a syncer address, the callback does nothing.

    Example:
        ```python
        trainer = Trainer(model=model, args=args, train_dataset=dataset, callbacks=[DiLoCoCallback()])
        trainer.train()
        ```

    Args:
        plugin: The syncer's address and this learner's id. Defaults to the ``HF_DILOCO_*`` environment variables.
        distribute_data: Whether the syncer distributes the training data. If False, each learner reads all of its own
            dataset and counts its own epochs. Defaults to ``HF_DILOCO_DISTRIBUTE_DATA``, or True.
        link: A factory for the connection to the syncer, for tests.

    Raises:
        TypeError: An argument has the wrong type.
        ConfigError: The auth token is missing or unreadable, or an environment variable is invalid.
    """

    def __init__(
        self,
        plugin: DiLoCoPlugin | None = None,
        *,
        distribute_data: bool | None = None,
        link: Callable[[], LearnerLink] | None = None,
    ) -> None:
        self._plugin = plugin_of(plugin)
        self._make_link = link
        self._membership: Membership | None = None  # of the train() that is at work
        self._outputs: Outputs | None = None
        self._distributes = wants_distribution(distribute_data)
        self._open_epochs: OpenEpochs | None = None
        self._data: TrainerData | None = None
        self._loss = RecentLoss()
        self._has_warned_of_schedule = False
        self._saved_at = -1  # Trainer's step of its last checkpoint
        self._evaluates_global = False  # just now, in mid-training
        self._ended_with_global: bool | None = None  # what train() left in the model; None before it has ended
        if not self._plugin.syncer:
            logger.info("hf-diloco is off: no syncer address is set (HF_DILOCO_SYNCER). Training continues without it.")
        elif link is None:
            check_token(self._plugin)

    def attach(self, trainer: Trainer) -> None:
        """Add this callback to an existing Trainer.

        Args:
            trainer: The Trainer, before ``train()`` is called.

        Raises:
            ConfigError: The Trainer already has another ``DiLoCoCallback``.
            UnsupportedError: The Trainer would use ``nn.DataParallel``.
        """
        put_first(trainer, self)
        self._prepare(trainer, trainer.args)

    # ------------------------------------------------------------------------------------------------ Trainer's events

    def on_init_end(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Validate the arguments, and give this learner its own output directory and run name."""
        self._prepare(trainer_above(), args)

    def on_train_begin(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        model: Any = None,
        processing_class: Any = None,
        optimizer: Any = None,
        lr_scheduler: Any = None,
        train_dataloader: Any = None,
        **kwargs: Any,
    ) -> None:
        """Join the run; blocks until it starts. Called again after an out-of-memory retry or by a second train()."""
        self._end()
        self._ended_with_global = None
        if not self._plugin.syncer:
            return
        num_epochs = self._open_epochs and self._open_epochs.num_epochs
        state.num_train_epochs = num_epochs or state.num_train_epochs
        self.on_init_end(args, state, control)  # did not come if the callback was added later
        self._saved_at = -1
        if (trainer := trainer_above()) and (checkpoint := resumed_from()):
            load_all(trainer, checkpoint)  # it may be what the whole run begins with
        me = weakref.ref(self)  # a signal handler lives on when training raises, and this object should not
        member = Membership(
            model,
            self._plugin,
            total_steps=state.max_steps,
            steps_from_epochs=args.max_steps <= 0,
            resumed_at=state.global_step and state.global_step + _begun_at(state),
            processing_class=processing_class,
            optimizer=optimizer,
            scheduler=lr_scheduler,
            link=self._make_link() if self._make_link else None,
            is_training=lambda frame: serves(me(), frame),
            source=partial(trainer_source, trainer, train_dataloader) if trainer and self._distributes else None,
        )
        member.join()
        self._membership = member
        depends_on_length = args.max_steps <= 0 and args.lr_scheduler_type != SchedulerType.CONSTANT
        if depends_on_length and not member.is_by_epochs and state.is_world_process_zero:
            warn_of_length(state.max_steps, member.learner.total_steps, stacklevel=2)
        # Trainer's checkpoint may be some steps newer than the run's last merge: they are made once more.
        state.max_steps += max(state.global_step - member.learner.global_step, 0)
        self._order_data(args, state, train_dataloader)
        self._loss = RecentLoss(trainer)
        if trainer and member.feed is not None:
            self._data = TrainerData(trainer, member, ends_epochs=bool(num_epochs))
        self._has_warned_of_schedule = self._has_warned_of_schedule or warn_if_stuck(lr_scheduler, stacklevel=2)
        if trainer:
            put_first(trainer, self)
            self._outputs = Outputs.begin(trainer)

    def on_step_end(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        optimizer: Any = None,
        **kwargs: Any,
    ) -> None:
        """Send and apply the fragments that are due, before Trainer saves or evaluates this step."""
        member = self._membership
        if member is None or member.has_ended:
            return
        is_last = control.should_training_stop and state.global_step >= state.max_steps
        # It ends here and not in on_train_end: before that, Trainer saves and evaluates, and may load its best model.
        goes_on = member.step(
            loss=self._loss.step(), is_last=is_last, was_skipped=getattr(optimizer, "step_was_skipped", False)
        )
        if self._data is not None:
            self._data.after_step(state, control)
        if not goes_on and not is_last:
            _stop(args, state, control)
        member.evaluate(self._evaluate)
        if member.learner.take_save_wanted():
            control.should_save = True
        if member.told_to_stop:
            member.drain()
            control.should_training_stop = control.should_save = True
            control.should_evaluate = False

    def on_epoch_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Skip evaluation if the learner is being preempted."""
        if self._membership is not None and self._membership.told_to_stop:
            control.should_evaluate = False

    def on_prediction_step(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Abort evaluation if the learner is being preempted."""
        if self._membership is not None and self._membership.told_to_stop:
            if self._evaluates_global:  # the model is to have this learner's own values first
                raise _ToldToStop
            self._membership.drain()
            self._end_preempted(nobody_knows=True)

    def on_save(self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any) -> None:
        """Record that this step has a checkpoint."""
        self._saved_at = state.global_step

    def on_log(
        self,
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        *,
        logs: dict[str, Any] | None = None,
        **kwargs: Any,
    ) -> None:
        """Add the run's metrics to the logs, and keep the training loss for the status display."""
        member = self._membership
        logs = {} if logs is None else logs
        is_evaluation = not logs.keys() & {"loss", "train_loss"} and any(name.endswith("_runtime") for name in logs)
        if member is None:
            if is_evaluation and self._ended_with_global is not None:
                _add(state, logs, {"eval_of_global_model": int(self._ended_with_global)})
            return
        if logs.keys() >= _LAST_WORDS:  # Trainer may load its best checkpoint next: no parameters to be merged
            self._end_loop(args, state, control)
        self._loss.update(logs.get("loss"))
        added: dict[str, float] = {}
        if "loss" in logs or "train_loss" in logs:
            added = member.learner.metrics()
        elif is_evaluation:
            added = {"eval_of_global_model": int(member.holds_global or self._evaluates_global)}
        _add(state, logs, added)

    def on_train_end(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **kwargs: Any
    ) -> None:
        """Leave the run: with the global parameters at its end, with the local ones if training ended early."""
        member = self._membership
        if member is None:
            return
        self._end_loop(args, state, control)  # unless this Trainer's own log has said it
        best = state.best_model_checkpoint if args.load_best_model_at_end else None
        if best and not member.holds_global and (trainer := trainer_above()):
            load_all(trainer, best)
        member.keep_global(best)
        if member.told_to_stop:
            self._end_preempted()
        if self._outputs is not None:
            self._outputs.end(is_global=member.holds_global, uploads=member.learner.uploads)
        self._end()

    # ------------------------------------------------------------------------------------------------- what they need

    def _prepare(self, trainer: Trainer | None, args: TrainingArguments) -> None:
        """Set up a Trainer before it trains. Idempotent."""
        if self._plugin.syncer:
            _check(args)
            _check_alone(trainer)
            use_learner_directory(args, self._plugin.learner_id)
            if trainer is not None and self._distributes:
                self._open_epochs = OpenEpochs(trainer)

    def _evaluate(self) -> tuple[float, float] | None:
        """Of the global model the loss on Trainer's evaluation set (mean, if it has several), and its score.

        The best one is kept, if Trainer is to keep its best. What Trainer is to do next stays as it is.
        """
        trainer = trainer_above()
        member = self._membership
        assert member is not None
        if trainer is None or trainer.eval_dataset is None:
            return None
        wanted = dict(vars(trainer.control))
        self._evaluates_global = True
        try:
            metrics = trainer.evaluate(metric_key_prefix=_GLOBAL)
        except _ToldToStop:
            return None
        finally:
            vars(trainer.control).update(wanted)
            self._evaluates_global = False
        losses = [value for name, value in metrics.items() if name.endswith("_loss") and math.isfinite(value)]
        if not losses:
            return None
        loss = sum(losses) / len(losses)
        score = _score(trainer.args, metrics, loss)
        keeps_best = trainer.args.load_best_model_at_end or trainer.args.save_strategy == SaveStrategy.BEST
        if keeps_best and member.learner.is_best(score):
            keep_best(trainer)
        return loss, score

    def _end_loop(self, args: TrainingArguments, state: TrainerState, control: TrainerControl) -> None:
        """No more updates are made: have merged what is not, while the model holds it. Idempotent."""
        member = self._membership
        assert member is not None
        if not member.has_ended and not member.told_to_stop:
            if control.should_training_stop:
                member.leave("training ended early at this learner")
                best = state.best_model_checkpoint if args.load_best_model_at_end else None
                keeps = f"is its best checkpoint ({best})" if best else "keeps its local parameters"
                warnings.warn(
                    "training ended early at this learner. Its steps are merged and the other learners continue. Its "
                    f"model {keeps}. The global model is written to `model` in the run directory when the run ends; "
                    "use `hf-diloco export` to get it earlier.",
                    DiLoCoWarning,
                    stacklevel=3,
                )
            else:  # the data ran out
                member.end_loop()
        if member.told_to_stop:
            member.drain()

    def _order_data(self, args: TrainingArguments, state: TrainerState, dataloader: Any) -> None:
        """Give the data this learner's own order: a new one if it begins anew, the old one if Trainer resumes."""
        assert self._membership is not None
        assert self._plugin.learner_id is not None
        saved = cast(dict[str, Any], state.stateful_callbacks)  # it goes into Trainer's checkpoints and comes from them
        if state.global_step == 0:
            saved[_DATA] = {"from_step": self._membership.learner.global_step}
        seed = args.seed if args.data_seed is None else args.data_seed
        # args.data_seed has been read before the first event: too late to set it
        reseed(dataloader, data_seed(seed, self._plugin.learner_id, _begun_at(state)))

    def _end_preempted(self, *, nobody_knows: bool = False) -> NoReturn:
        """Save this step, unless Trainer has; let the other callbacks end; end the process.

        Args:
            nobody_knows: no callback has had its on_train_end; else those before this one have.
        """
        trainer = trainer_above()
        member = self._membership
        assert trainer is not None, "only Trainer's events come here"
        assert member is not None
        if self._saved_at != trainer.state.global_step:
            save(trainer)
        self._end()
        end_training(trainer, after=None if nobody_knows else self)
        logger.warning("%s checkpoint %d is saved; the process ends", member, trainer.state.global_step)
        member.preemption.exit()

    def _end(self) -> None:
        """End the membership, if there is one, and give the arguments back. Idempotent."""
        if self._data is not None:
            self._data.close()
            self._data = None
        self._loss.close()
        if self._membership is not None:
            self._membership.end()
            self._ended_with_global = self._membership.holds_global
            self._membership = None


def _check(args: TrainingArguments) -> None:
    if args.n_gpu > 1:
        raise UnsupportedError(
            f"Trainer would spread this learner over {args.n_gpu} GPUs with nn.DataParallel, which is not supported. "
            "Start it with `accelerate launch --num_processes 1`, or set CUDA_VISIBLE_DEVICES to one GPU."
        )


def _score(args: TrainingArguments, metrics: dict[str, float], loss: float) -> float:
    """Lower is better: the metric that Trainer chooses its best model by, or the loss."""
    name = (args.metric_for_best_model or "loss").removeprefix("eval_")
    value = float(metrics.get(f"{_GLOBAL}_{name}", math.nan))
    if not math.isfinite(value):
        return loss
    return -value if args.greater_is_better else value


def _begun_at(state: TrainerState) -> int:
    """The run's step at which this learner made its first one."""
    return int(cast(dict[str, Any], state.stateful_callbacks).get(_DATA, {}).get("from_step", 0))


def _add(state: TrainerState, logs: dict[str, Any], added: dict[str, float]) -> None:
    logs.update(added)
    if state.log_history and state.log_history[-1].get("step") == state.global_step:
        state.log_history[-1].update(added)  # Trainer has copied the logs before this event


def _check_alone(trainer: Trainer | None) -> None:
    """A Trainer is one learner."""
    callbacks = trainer.callback_handler.callbacks if trainer is not None else []
    ours = [one for one in callbacks if isinstance(one, DiLoCoCallback) and one._plugin.syncer]
    if len(ours) > 1:
        raise ConfigError(
            f"This Trainer has {len(ours)} DiLoCoCallbacks, but can only be one learner. Pass a single one: "
            "callbacks=[DiLoCoCallback()]."
        )


def _stop(args: TrainingArguments, state: TrainerState, control: TrainerControl) -> None:
    """End training at this step as Trainer does at its own last one: evaluate and save, if that is done by steps."""
    control.should_training_stop = True
    if args.eval_strategy == IntervalStrategy.STEPS and args.eval_delay <= state.global_step:
        control.should_evaluate = True
    if args.save_strategy == SaveStrategy.STEPS:
        control.should_save = True
