"""Schedules evaluations of the global model (``--eval-every``)."""

from collections.abc import Collection

from hf_diloco import timebase as time
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.learners.final_evaluation import FinalEvaluation, evaluator_rank
from hf_diloco.syncer.learners.score_reports import ScoreReports
from hf_diloco.syncer.status.accounting import Ledger


class EvaluationSchedule:
    """Schedules periodic evaluations of the global model, each of which runs on a single learner."""

    def __init__(
        self, rounds: RoundsView, links: SyncerLinks, tape: Tape, ledger: Ledger, reports: ScoreReports, step: int
    ) -> None:
        self.evaluator: int | None = None  # the learner that was asked to evaluate
        self.has_begun = False  # the evaluator has confirmed the request
        self.final = FinalEvaluation(rounds, links, ledger, reports)
        self._rounds = rounds
        self._links = links
        self._tape = tape
        self._reports = reports
        self._last_step = self._step_before_request = step
        self._has_warned = False

    def request_if_due(self, step: int) -> None:
        """Request an evaluation from an available learner, if one is due and none is running."""
        every = self._rounds.config.eval_every
        if every is None or self.evaluator is not None or self._rounds.phase is not RunPhase.TRAINING:
            return
        if step // every > self._last_step // every and (available := self._available(time.monotonic())):
            self.evaluator = min(available, key=evaluator_rank).learner_id
            self.has_begun = False
            self._step_before_request, self._last_step = self._last_step, step
            self._links.send([self.evaluator], ms.Evaluate(best_score=self._reports.lowest_score(self.evaluator)))

    def _available(self, now: float) -> list[Member]:
        """Return the learners that can evaluate. One that stands by does not return to its script."""
        return [member for member in self._rounds.present(now) if not member.stands_by]

    def confirm(self, learner_id: int) -> None:
        """Record that a learner has begun the evaluation that it was asked for."""
        self.has_begun = self.has_begun or learner_id == self.evaluator

    def withdraw_if_stuck(self, hung: Collection[int], now: float) -> None:
        """Give up on an evaluator that hangs or became idle before it began, so that another learner is asked."""
        if self.evaluator is None:
            return
        if self.evaluator in hung or not (
            self.has_begun or self._rounds.members[self.evaluator] in self._available(now)
        ):
            self.evaluator = None
            if not self.has_begun:  # otherwise the evaluation itself may hang, and would stop one learner after another
                self._last_step = self._step_before_request

    def forget(self, learner_id: int) -> None:
        """Stop waiting for an evaluation result from a learner that disconnected or reconnected."""
        self.final.forget(learner_id)
        if self.evaluator == learner_id:
            self.evaluator = None

    def end(self, learner_id: int, result: ms.Evaluated, step: int) -> None:
        """Record that a learner has answered. One without a loss is asked again, because an overflow may not recur."""
        if self.evaluator == learner_id:
            self.evaluator = None
        self._last_step = step  # lets the learner train for a while before the next evaluation
        if result.digests:
            self.final.is_done = True
        elif result.loss is None and not self._has_warned:
            self._has_warned = True
            self._tape.warn(
                f"--eval-every is set, but the loss of learner {learner_id} is not finite, or it has nothing to "
                "evaluate on. In that case, pass eval_dataset to Trainer, or an `evaluate` function to DiLoCo.",
                [learner_id],
            )
