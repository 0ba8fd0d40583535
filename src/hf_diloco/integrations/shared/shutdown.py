"""The ways in which a learner stops training: it finishes, leaves or is preempted."""

import logging
import warnings
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import NoReturn

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import DiLoCoError, DiLoCoWarning, IncompleteResultError
from hf_diloco.integrations.shared.data_session import DataSession
from hf_diloco.integrations.shared.overrides import temporarily
from hf_diloco.integrations.shared.saving.model_files import ConfigFiles
from hf_diloco.learner.follower import Follower
from hf_diloco.learner.joining import has_ended
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.notice import Notice
from hf_diloco.learner.preemption import Preemption
from hf_diloco.learner.rank import Evaluator
from hf_diloco.learner.ranks.agreement import Ranks
from hf_diloco.learner.ranks.stop_vote import StopVote
from hf_diloco.processes import lifecycle
from hf_diloco.processes.heartbeat import Heartbeat

logger = logging.getLogger(__name__)


class Shutdown:
    """Decides when a learner must stop, and sends its last steps to the syncer. Call its methods on all ranks.

    Attributes:
        has_ended: Whether the learner has finished or left.
        holds_global: Whether the model holds the final global parameters.
        interrupted: A function that returns whether this rank must stop waiting.
        evaluate: A function that evaluates the model, in case the syncer asks for the loss of the one that it saves.
    """

    def __init__(
        self,
        learner: Leader | Follower,
        plugin: DiLoCoPlugin,
        ranks: Ranks,
        *,
        preemption: Preemption,
        heartbeat: Heartbeat,
        stop_vote: StopVote,
        files: ConfigFiles,
        data: DataSession,
    ) -> None:
        self.has_ended = False
        self.holds_global = False
        self.interrupted = partial(_poll, preemption, heartbeat)  # the learner must not refer to `self`
        self.evaluate: Evaluator | None = None
        self._is_evaluating = False  # the saved model
        self._learner = learner
        self._plugin = plugin
        self._ranks = ranks
        self._preemption = preemption
        self._heartbeat = heartbeat
        self._stop_vote = stop_vote
        self._files = files
        self._data = data
        self._must_depart = False  # between `drain` and `depart`

    @property
    def stop_requested(self) -> bool:
        """Whether this learner is being preempted. With several ranks, it changes on all of them at the same batch."""
        if self._ranks.size == 1:
            return self._preemption.requested() or self._learner.is_suspended
        return self._learner.interrupted or self._stop_vote.has_passed

    @property
    def has_state_to_save(self) -> bool:
        """Whether a checkpoint would add anything. If not, it could only damage the one that the script has loaded."""
        return self._files.has_stepped or self.holds_global

    def abandons_step(self) -> bool:
        """Return whether a preempted learner must stop in the middle of a step. Call this after each micro-batch.

        The parameters and the optimizer state are still those of the last completed step. The batches of the abandoned
        step are never reported as read, so the syncer assigns them again.
        """
        self._heartbeat.beat()
        return not self.has_ended and self._stop_vote.after_micro_batch()

    def abandons_evaluation(self) -> bool:
        """Return whether a preempted learner must stop evaluating. Call this after each evaluation batch."""
        self._heartbeat.beat()
        self._stop_vote.after_prediction()
        return self._stop_vote.has_passed if self._is_evaluating else self.stop_requested

    def finish(self, *, is_early_stop: bool = False) -> None:
        """Wait for the final global parameters, unless preempted. After an early stop, earlier ones may do."""
        self._files.send_changes()
        self._data.overlap.finish()
        evaluate = partial(self._evaluate_saved_model, nullcontext)
        self.holds_global = self._learner.finish(
            interrupted=self.interrupted, evaluate=evaluate, is_early_stop=is_early_stop
        )
        self.has_ended = self.holds_global or not self.stop_requested
        if self.holds_global:
            has_ended(self._plugin.syncer)
            lifecycle.report(lifecycle.EventKind.RUN_FINISHED)
            self._report_unsent_files()

    def _report_unsent_files(self) -> None:
        """Fail if the syncer may lack the final configuration. A guard lets the script save its results first."""
        problem = self._files.unsent_problem
        if problem and lifecycle.is_guarded():
            lifecycle.report_incomplete(problem, IncompleteResultError.exit_code)
        if self._ranks.any(bool(problem) and not lifecycle.is_guarded()):
            self._learner.has_failed = True  # so that it saves a checkpoint
            raise IncompleteResultError(problem or "Rank 0 could not send the model's configuration to the syncer.")

    def keep_global(self, best: str | None = None) -> None:
        """Restore the final global parameters and warn if they were modified. Skipped if any rank sets ``best``."""
        # With node-local output directories, only the ranks of the first node find the best checkpoint.
        if self.holds_global and not self._ranks.any(bool(best)) and (changed := self._learner.put_back()):
            warnings.warn(
                f"{len(changed)} tensors of the model changed after the run ended (the first: {changed[0]!r}), "
                "possibly in a callback, and were reset to the global parameters. Modify the model after training "
                "returns.",
                DiLoCoWarning,
                stacklevel=3,
            )

    def leave(self, reason: str, *, permanently: bool = True, is_early_stop: bool = False) -> None:
        """Send the unmerged steps to the syncer and disconnect. The model keeps its local parameters."""
        self.has_ended = True
        logger.info("%s leaves the run (%s); its model keeps the local parameters", self, reason)
        self._files.send_changes()
        self._learner.leave(
            reason, drain_seconds=self._plugin.drain_seconds, permanently=permanently, is_early_stop=is_early_stop
        )

    def exit(self, save: Callable[[], str | None] | None, close: Callable[[], None]) -> NoReturn:
        """Handle a preemption: send the unmerged steps, ``save`` a checkpoint, ``close`` the learner and exit."""
        level = logging.WARNING if self._preemption.requested() else logging.INFO  # else the user stops the run
        self.drain()
        path = save() if save is not None and self.has_state_to_save else None
        self.depart()
        close()
        what = "no checkpoint is saved" if path is None else f"its checkpoint is saved in {path}"
        logger.log(level, "%s %s; the process ends", self, what)
        self._preemption.exit()

    def drain(self) -> None:
        """Begin to handle a preemption by sending the unmerged steps. Safe to call more than once.

        The caller then saves a checkpoint and calls :meth:`depart`. On a slow link, uploads continue during the save.
        """
        if self.has_ended:
            return
        self.has_ended = True
        notice = Notice.of(self._plugin).after(self._preemption.elapsed_seconds)
        limit = f" for at most {notice.drain_seconds:.0f} s"
        log = logger.warning
        if self._learner.is_suspended:
            limit, log = "", logger.info
            lifecycle.report(lifecycle.EventKind.SUSPENDED)
        log("%s %s: merging its remaining steps%s, then saving and exiting", self, self._stop_reason, limit)
        with self._logging_send_errors():
            self._files.send_changes()
            is_complete = self._learner.drain(self._stop_reason, notice.drain_seconds, notice.send_seconds)
            self._must_depart = True
            if is_complete:
                self.depart()

    def depart(self) -> None:
        """Use the rest of the notice to send what :meth:`drain` has left, and disconnect. Safe to call repeatedly."""
        if not self._must_depart:
            return
        self._must_depart = False
        with self._logging_send_errors():
            evaluate = partial(self._evaluate_saved_model, self._learner.published)
            self._learner.leave(self._stop_reason, permanently=False, preempted=True, evaluate=evaluate)

    def is_out_of_time(self) -> bool:
        """Return whether a signal has left this rank no more time to send anything."""
        return self.interrupted() and self._preemption.elapsed_seconds >= Notice.of(self._plugin).send_seconds

    def _evaluate_saved_model(self, loaded: Callable[[], AbstractContextManager[None]]) -> tuple[float, float] | None:
        if self.evaluate is None:
            return None
        logger.info("%s evaluating the saved model", self)
        self.has_ended = True
        try:
            with temporarily(self, "_is_evaluating", True), loaded():
                return self.evaluate()
        except Exception as error:  # the script has yet to save its results
            logger.warning("%s could not evaluate the saved model: %r", self, error)
            return None

    @property
    def _stop_reason(self) -> str:
        if self._learner.is_suspended:
            return "stopped by `hf-diloco stop`"
        return f"told to stop ({self._preemption.reason or 'by another rank of this learner'})"

    @contextmanager
    def _logging_send_errors(self) -> Iterator[None]:
        try:
            yield
        except DiLoCoError as error:  # the checkpoint must still be saved
            logger.error("%s could not send its unmerged steps: %s", self, error)

    def __str__(self) -> str:
        return f"[learner {self._plugin.learner_id} · step {self._learner.position.run_step}]"


def _poll(preemption: Preemption, heartbeat: Heartbeat) -> bool:
    """Return whether this rank must stop. The learner asks at each step and during its waits, which are no hangs."""
    heartbeat.beat()
    return preemption.requested()
