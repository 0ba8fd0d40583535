"""Schedules evaluations of the global model (``--eval-every``) and records their results."""

from __future__ import annotations

import logging
import math
from collections.abc import Collection

from hf_diloco import timebase as time
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.ending import RunPhase
from hf_diloco.protocol.syncer.members import Member
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.storage import events
from hf_diloco.storage.run_totals import Evaluation
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.learners.final_evaluation import FinalEvaluation, evaluator_rank
from hf_diloco.syncer.status.accounting import Ledger

logger = logging.getLogger(__name__)


class EvaluationSchedule:
    """Schedules periodic evaluations of the global model, each of which runs on a single learner."""

    def __init__(self, rounds: Rounds, links: SyncerLinks, tape: Tape, ledger: Ledger, outer_step: int) -> None:
        self.evaluator: int | None = None  # the learner that was asked to evaluate
        self.has_begun = False  # the evaluator has confirmed the request
        self.final = FinalEvaluation(rounds, links, ledger)
        self._rounds = rounds
        self._links = links
        self._tape = tape
        self._ledger = ledger
        self._last_step: float = outer_step  # infinite if the learners cannot evaluate
        self._step_before_request: float = outer_step

    def request_if_due(self, outer_step: int) -> None:
        """Request an evaluation from an available learner, if one is due and none is running."""
        every = self._rounds.config.eval_every
        if every is None or self.evaluator is not None or self._rounds.phase is not RunPhase.TRAINING:
            return
        if outer_step // every > self._last_step // every and (available := self._available(time.monotonic())):
            self.evaluator = min(available, key=evaluator_rank).learner_id
            self.has_begun = False
            self._step_before_request, self._last_step = self._last_step, outer_step
            best = self._ledger.best_evaluation(self.evaluator)
            self._links.send([self.evaluator], ms.Evaluate(best_score=best and best.score))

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

    def record(self, learner_id: int, message: ms.Evaluated, outer_step: int, *, is_lost: bool = False) -> None:
        """Record the evaluation result that a learner reported, unless a restore has lost the evaluated weights."""
        if self.evaluator == learner_id:
            self.evaluator = None
        if message.digests:
            self.final.result = message
            if message.loss is None:  # the summary says that it is unknown
                return
        elif is_lost:
            return
        self._last_step = outer_step  # lets the learner train for a while before the next evaluation
        if message.loss is None or message.score is None:
            self._last_step = math.inf
            self._tape.warn(
                f"--eval-every is set, but learner {learner_id} has nothing to evaluate on, or its loss is not finite. "
                "Pass eval_dataset to Trainer, or an `evaluate` function to DiLoCo.",
                [learner_id],
            )
            return
        logger.info("[syncer · step %d] Evaluation loss: %.4f", message.outer_step, message.loss)
        stage = self._ledger.account(learner_id).stage
        evaluation = Evaluation(
            message.outer_step, message.loss, message.score, message.digests, stage, message.weights
        )
        # The event is durable, because the next checkpoint may delete the model that it supersedes.
        self._tape.record(events.Evaluation(learner_id=learner_id, **evaluation._asdict()), durable=True)
        self._ledger.evaluations.append(evaluation)
