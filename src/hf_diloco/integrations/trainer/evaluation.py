"""Runs a Trainer's evaluation on the global parameters, so that the best checkpoint is not a learner's local model.

The checkpoint after an evaluation of the global model also holds that model, unless it has not changed, as during an
outage.

The evaluated model lacks the steps that have not been merged yet. If the learner has received no merged weights between
two evaluations, both evaluations give the same score. `EarlyStoppingCallback` does not count the second one against its
patience.
"""

import contextlib
import logging
import os
import weakref
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from transformers import EarlyStoppingCallback, Trainer, TrainerState
from transformers.trainer_utils import IntervalStrategy

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.shared.overrides import temporarily
from hf_diloco.integrations.shared.scores import FinalLoss, current_score, current_weights, finite
from hf_diloco.integrations.trainer.saving.best_checkpoint import BestCheckpoint, keeps_best, metric_cost, with_metric
from hf_diloco.integrations.trainer.saving.checkpoints import keep_best
from hf_diloco.integrations.trainer.saving.directories import read_state
from hf_diloco.integrations.trainer.stage import EvaluationStage, metric_name
from hf_diloco.learner.leader import Leader
from hf_diloco.processes.terminal import show
from hf_diloco.protocol.messages import BestModel, EvaluationBegins, Score, ScriptEvaluated

logger = logging.getLogger(__name__)

OF_GLOBAL_MODEL = "eval_of_global_model"  # in evaluation logs
_PREFIX = "eval_global"  # of the metrics for --eval-every


class EvaluationAborted(Exception):
    """Raised on preemption to abort an evaluation of the global model and restore the local parameters."""


class Evaluations:
    """Manages a Trainer's evaluations, during and after training."""

    def __init__(self, trainer: Trainer) -> None:
        self.is_running = False
        self.is_swapped = False  # the model holds the global parameters for one evaluation
        self._trainer: Trainer = weakref.proxy(trainer)
        self._unchanged_swap = contextlib.ExitStack()  # holds a global model that was already evaluated
        self._on_metrics: Callable[[Mapping[str, Any]], None] | None = None  # set for Trainer's periodic evaluations
        self.reset(trainer)

    def reset(self, trainer: Trainer) -> None:
        """Reset the best-model tracking for a new ``train()`` call."""
        self._stage: EvaluationStage | None = None  # It is only needed if scores are compared.
        self._is_best_global = True  # a checkpoint's best model was chosen by the same rule
        self.last_saved: tuple[int, float | None] = -1, None  # the step and best metric of the last checkpoint
        self._best = BestCheckpoint(trainer)
        self._downloaded_score: float | None = None  # of the run's best model, if that has replaced the checkpoint
        self.missing_best: BestModel | None = None  # It could not be downloaded.
        self._latest: Score | None = None
        self._trained_checksums: dict[str, int] | None = None  # from before the callbacks of the current step
        self._final: tuple[FinalLoss, weakref.ref[Any]] | None = None  # with its model, until the script evaluates
        # Trainer's step and best metric when it took that evaluation.
        self._before_latest: tuple[int, float | None] = -1, None

    def before_join(self, member: Membership) -> None:
        """Keep the connection for the best model, because a learner leaves a finished run while it joins."""
        if isinstance(member.learner, Leader) and self._trainer.args.load_best_model_at_end:
            member.learner.reports.expects_last_evaluation = True

    def begin(self, member: Membership) -> None:
        """Continue the selection of the best model after joining the run. Call this on all ranks."""
        args = self._trainer.args
        if args.metric_for_best_model is not None:
            self._stage = EvaluationStage.of(self._trainer, member.learner.run_key)
            self._best.restore(member, self._stage)
        self._is_best_global = self._best.score is None or self._best.score.model != "local"
        if isinstance(member.learner, Leader) and args.eval_strategy != IntervalStrategy.NO:
            member.learner.reports.expects_last_evaluation = True
        elif isinstance(member.learner, Leader) and args.do_eval:
            member.learner.reports.await_final_loss(self)
        if self._stage is not None:
            self._report(member)

    def review_best(self, member: Membership, *, has_trained: bool) -> None:
        """Decide which checkpoint Trainer loads after its last step. Call this on all ranks."""
        previous = self._best.score
        if self._stage is not None and self._trainer.args.load_best_model_at_end:
            self._best.review(member, self._stage)
            if not has_trained and self._latest is None:
                self._evaluate_for_latecomer(member)
        if self._best.score is not None and self._best.score != previous:
            self._is_best_global = self._best.score.model != "local"

    def _evaluate_for_latecomer(self, member: Membership) -> None:
        """Evaluate the final model if the processes that have trained it have not reported its score."""
        is_wanted = isinstance(member.learner, Leader) and member.learner.reports.lacks_last_score
        if member.data.gather(is_wanted)[0] and member.holds_global and (metrics := self._measure()):
            self._latest = self._describe(member, metrics, "eval")
            self._best.give_way_to(self._latest)
            self._report(member)

    def load_best_of_run(self, member: Membership, *, has_checkpoint: bool, has_trained: bool) -> bool:
        """Exchange best models with the syncer, and return whether the syncer's is loaded. Call this on all ranks."""
        if not self._trainer.args.load_best_model_at_end:
            return False
        self._best.upload(member, is_loaded=has_checkpoint, ends_selection=has_trained)
        if (best := self._best.to_download(member)) is None:
            return False
        logger.info("%s downloads the best model of the run", member)
        download = None
        if isinstance(member.learner, Leader):
            download = partial(member.learner.reports.download_best, best.digest, member.shutdown.interrupted)
        if not (best.digest and member.learner.load_downloaded(download)):
            self.missing_best = best
            return False
        score: float | None = best.cost
        # The syncer's copy can be a few merges away from the weights that were scored, so it may be the worse one.
        if any(member.data.gather(has_checkpoint)):
            score, own = member.data.gather((self._measure_score(), self._checkpoint_score))[0]
            if score is None or (own is not None and own <= score):
                logger.info("%s keeps its own best checkpoint, because the syncer's copy scores no better", member)
                if has_checkpoint:
                    self._trainer._load_best_model()
                return False
        self._downloaded_score = score
        if isinstance(member.learner, Leader):  # Trainer's log names only the learner's own checkpoint.
            show(f"{member} has loaded the best model of the run: {best.description.partition('\n')[0]}")
        return True

    def upload_before_exit(self, member: Membership, load_best: Callable[[], None]) -> None:
        """Keep the run's best model from leaving with this learner's disk. Call this on all ranks."""
        if self._trainer.args.load_best_model_at_end and self._stage is not None:
            self._best.upload_before_exit(member, load_best)

    def _measure_score(self) -> float | None:
        args = self._trainer.args
        metric = finite(self._measure().get(f"eval_{metric_name(args)}"))
        return None if metric is None else metric_cost(args, metric)

    def _measure(self) -> Mapping[str, Any]:
        trainer = self._trainer
        with (
            contextlib.suppress(EvaluationAborted),
            temporarily(self, "is_swapped", True),
            temporarily(trainer.state, "log_history", []),  # The model card lists these evaluations by their step.
            _without_early_stopping(trainer),
        ):
            return trainer.evaluate()
        return {}

    def end(self, member: Membership) -> None:
        """Prepare to report an evaluation that follows the training."""
        if isinstance(member.learner, Leader) and member.learner.reports.outlives_learner and member.holds_global:
            self._final = FinalLoss(member, member.learner.reports), weakref.ref(self._trainer.model)

    @property
    def best_score(self) -> float | None:
        """The score of the best model (lower is better), or None if there is none or it has local parameters."""
        if self._downloaded_score is not None:
            return self._downloaded_score
        return self._checkpoint_score if self._is_best_global else None

    @property
    def _checkpoint_score(self) -> float | None:
        state = self._trainer.state
        metric = state.best_metric
        if state.best_model_checkpoint and not _is_best_saved(state):
            # A checkpoint becomes the best one when it is saved, so it records its own metric.
            metric = read_state(Path(state.best_model_checkpoint)).get("best_metric")
        return metric_cost(self._trainer.args, metric) if metric is not None else None

    def before_callbacks(self, member: Membership) -> None:
        """Note the trained weights before an event that precedes an evaluation, in which a callback may swap them."""
        if keeps_best(self._trainer.args) and not member.has_ended:
            self._trained_checksums = member.parameters.checksums()

    def log_save_evaluate(self, member: Membership, original: Callable[[], Any], *, is_stale: bool = False) -> None:
        """Call ``_maybe_log_save_evaluate``, swapping in the global parameters if Trainer selects a best model.

        ``is_stale`` says that the model holds a callback's copy which lacks the steps before a restart.
        """
        trainer = self._trainer
        if is_stale and not (keeps_best(trainer.args) and member.has_peers()):
            with patch.object(trainer, "_determine_best_metric", return_value=False), _without_early_stopping(trainer):
                original()
            member.catch_up()
            return
        evaluates, best = trainer.control.should_evaluate, self._best.score
        on_metrics = partial(self._record, member, trainer.control.should_training_stop) if evaluates else None
        with temporarily(self, "_on_metrics", on_metrics):
            if evaluates and keeps_best(trainer.args):
                self._select_best(member, original)
            else:
                original()
        if evaluates or self._best.score != best:
            self._report(member)
        if evaluates:
            member.catch_up()

    def _describe(self, member: Membership, metrics: Mapping[str, Any], prefix: str) -> Score:
        args = self._trainer.args
        score = current_score(member, self._mean_loss(metrics, prefix), is_swapped=self.is_swapped)
        if score.model != "final" and member.position.shares_steps:
            score = score._replace(recipe_step=member.position.named_step(self._trainer.state.global_step))
        return with_metric(score, args, metrics.get(f"{prefix}_{metric_name(args)}"))._replace(
            stage=self._stage.name if self._stage else "",
            weights=current_weights(member, is_swapped=self.is_swapped),
            accuracy=finite(metrics.get(f"{prefix}_accuracy")),
        )

    def _record(self, member: Membership, was_stopping: bool, metrics: Mapping[str, Any]) -> None:
        state = self._trainer.state
        stops_training = bool(self._trainer.control.should_training_stop) and not was_stopping
        self._latest = self._describe(member, metrics, "eval")._replace(stops_training=stops_training)
        self._before_latest = state.global_step, state.best_metric

    def _report(self, member: Membership, candidate: Score | None = None) -> None:
        """Send the latest evaluation, and a candidate for the run's best model, by default the best checkpoint."""
        args, best = self._trainer.args, candidate or self._best.score
        stage = self._stage.name if self._stage else ""
        if isinstance(member.learner, Leader):
            report = ScriptEvaluated(
                latest=self._latest,
                best=best if best and best.stage == stage else None,
                stage=stage,
                output_dir=os.path.abspath(args.output_dir or "."),
                loads_best=bool(args.load_best_model_at_end),
            )
            member.learner.reports.report(self._stage.described_in(report) if self._stage else report)

    def _mean_loss(self, metrics: Mapping[str, Any], prefix: str) -> float | None:
        """Average the finite losses of the evaluation datasets."""
        datasets = self._trainer.eval_dataset
        names = [f"{name}_" for name in datasets] if isinstance(datasets, dict) else []
        found = (finite(metrics.get(f"{prefix}_{name}loss")) for name in ["", *names])
        losses = [loss for loss in found if loss is not None]
        return sum(losses) / len(losses) if losses else None

    def _select_best(self, member: Membership, original: Callable[[], Any]) -> None:
        trainer = self._trainer
        best, has_peers = trainer.state.best_metric, member.has_peers()
        trained, self._trained_checksums = self._trained_checksums, None
        is_global = member.holds_global or not (has_peers and member.has_ended)
        with contextlib.ExitStack() as stack:
            if has_peers and not member.has_ended:  # with one learner, the local model is the run's model
                if isinstance(member.learner, Leader):
                    member.learner.reports.send(EvaluationBegins(weights=member.learner.global_weights))
                stack.enter_context(member.learner.published(trained))
                stack.enter_context(temporarily(self, "is_swapped", True))
                if not member.has_new_merges():  # the same model cannot improve
                    stack.enter_context(_without_early_stopping(trainer))
                    self._unchanged_swap = stack
            original()
        if trainer.state.best_metric != best and _is_best_saved(trainer.state):
            self._is_best_global = is_global

    def before_save(self) -> None:
        """Swap the local parameters back before a save. During an outage, they are the only copy of the new steps."""
        state = self._trainer.state
        if state.best_global_step != state.global_step:  # the best checkpoint must hold the model that was evaluated
            self._unchanged_swap.close()

    def evaluate_for_syncer(self, member: Membership) -> tuple[float, float] | None:
        """Evaluate the global model for ``--eval-every``, and save it if it is the best so far.

        Returns:
            The mean loss over the evaluation datasets and the score (lower is better), or None if no loss is available.
        """
        trainer = self._trainer
        if trainer.eval_dataset is None:
            return None
        self._stage = self._stage or EvaluationStage.of(trainer, member.learner.run_key)
        try:
            with temporarily(self, "is_swapped", True), _without_early_stopping(trainer):
                metrics = trainer.evaluate(metric_key_prefix=_PREFIX)
                found = self._describe(member, metrics, _PREFIX)
        except EvaluationAborted:
            return None
        if (loss := found.loss) is None:
            return None
        score = loss if found.value is None else metric_cost(trainer.args, found.value)
        if keeps_best(trainer.args) and member.learner.is_best(score):
            keep_best(trainer)
        self._report(member, found)
        return loss, score

    def evaluate(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Call ``Trainer.evaluate``, and record the result of a periodic evaluation."""
        is_nested = self.is_running  # with several evaluation sets, Trainer calls itself
        # A callback may evaluate on other data, such as the training set.
        has_other_data = bool(args) or kwargs.get("eval_dataset") is not None
        final = None if is_nested or has_other_data else self._begin_final_loss()
        with temporarily(self, "is_running", True):
            metrics = original(*args, **kwargs)
        if self._on_metrics and not (is_nested or has_other_data):
            self._on_metrics(metrics or {})
        elif final:
            final.report(self._mean_loss(metrics or {}, kwargs.get("metric_key_prefix", "eval")))
        return metrics

    def _begin_final_loss(self) -> FinalLoss | None:
        if self._final is None:
            return None
        (final, model), self._final = self._final, None
        return final if final.begin(is_same_model=self._trainer.model is model()) else None

    def save_checkpoint(self, save: Callable[[], None]) -> None:
        """Save a checkpoint, unless it would overwrite the best checkpoint with a worse model from the same step."""
        state = self._trainer.state
        saved = state.global_step, state.best_metric
        is_best_step = keeps_best(self._trainer.args) and state.best_global_step == state.global_step
        if not (is_best_step and saved == self.last_saved):
            with self._best.saving(self._improved()):
                save()
            self.last_saved = saved

    def _improved(self) -> Score | None:
        """Return the evaluation of the current step if Trainer has found it to be the best so far."""
        args, state = self._trainer.args, self._trainer.state
        step, previous_best = self._before_latest
        has_improved = step == state.global_step == state.best_global_step and state.best_metric != previous_best
        return with_metric(self._latest, args, state.best_metric) if self._latest and has_improved else None


def _is_best_saved(state: TrainerState) -> bool:
    """Return whether the best evaluation has a checkpoint. With ``save_steps > eval_steps``, it may not."""
    return Path(state.best_model_checkpoint or "").name == f"checkpoint-{state.best_global_step}"


def _without_early_stopping(trainer: Trainer) -> contextlib.AbstractContextManager[None]:
    others = [one for one in trainer.callback_handler.callbacks if not isinstance(one, EarlyStoppingCallback)]
    return temporarily(trainer.callback_handler, "callbacks", others)
