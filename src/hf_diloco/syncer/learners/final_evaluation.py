"""Has one learner evaluate the model that a run with ``--eval-every`` saves when it finishes or is stopped.

1. The learner gets ``Stay`` together with the message that ends its training.
2. When it would otherwise say goodbye, it sends ``Staying`` and keeps applying merges.
3. Once it holds the last merge, it gets ``Evaluate``. The syncer exports the model meanwhile.
4. Its answer names the digests of what it evaluated, so the loss of another model is never taken for the saved one's.
"""

from collections.abc import Sequence
from enum import Enum, auto

from hf_diloco import timebase as time
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.hangs import HUNG_SECONDS
from hf_diloco.protocol.syncer.membership.members import IDLE_STEPS, Member
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.syncer.learners.score_reports import ScoreReports
from hf_diloco.syncer.status.accounting import Ledger


def evaluator_rank(member: Member) -> tuple[bool, int]:
    """Sort the learners that hold the exact global model first, and by id, so that the same one keeps evaluating."""
    return any(held.is_rounded for held in member.fragments), member.learner_id


class _Stage(Enum):
    ASKED = auto()
    STAYING = auto()
    EVALUATING = auto()


class FinalEvaluation:
    """The syncer's side of the evaluation."""

    def __init__(self, rounds: RoundsView, links: SyncerLinks, ledger: Ledger, reports: ScoreReports) -> None:
        self.is_done = False
        self._reports = reports
        self._rounds = rounds
        self._links = links
        self._ledger = ledger
        self._learner_id: int | None = None
        self._stage = _Stage.ASKED
        self._asked_at = 0.0

    @property
    def staying(self) -> int | None:
        """The learner that has delivered all of its work, and is only connected for the evaluation."""
        return None if self._stage is _Stage.ASKED else self._learner_id

    @property
    def awaits_model(self) -> bool:
        """Whether that learner has yet to receive the last merges."""
        return self._stage is _Stage.STAYING

    @property
    def is_running(self) -> bool:
        """Whether that learner has been told to evaluate."""
        return self._stage is _Stage.EVALUATING

    def is_pending(self, now: float) -> bool:
        """Return whether a learner was asked, and has neither left nor hung."""
        if self._learner_id is None:
            return False
        member = self._rounds.members[self._learner_id]
        return now < max(self._asked_at, member.alive_at) + max(HUNG_SECONDS, IDLE_STEPS * member.step_seconds)

    def ask_one_of(self, learner_ids: Sequence[int]) -> None:
        """Choose among learners that are about to be told to exit."""
        if self._rounds.config.eval_every is None or self._learner_id is not None or self.is_done:
            return
        trained = [member for member in self._rounds.members.connected() if member.steps]
        chosen = min(trained, key=evaluator_rank, default=None)
        if chosen is not None and chosen.learner_id in learner_ids:
            self._learner_id, self._asked_at = chosen.learner_id, time.monotonic()
            self._links.send([self._learner_id], ms.Stay())

    def confirm(self, learner_id: int) -> None:
        """Record that a learner has sent ``Staying``."""
        if learner_id == self._learner_id:
            self._stage = _Stage.STAYING
            self._ledger.account(learner_id).has_ended = True  # its goodbye follows the last checkpoint

    def begin_if_settled(self) -> None:
        """Request the evaluation if no other learner will change the model that the staying one holds."""
        if self._learner_id is None or not self.awaits_model:
            return
        rounds, member = self._rounds, self._rounds.members[self._learner_id]
        is_alone = len(rounds.members.connected()) == 1
        is_current = [held.version for held in member.fragments] == list(rounds.current)
        if rounds.phase is RunPhase.FINISHED or (is_alone and is_current):
            self._stage = _Stage.EVALUATING
            best_score = self._reports.lowest_score(self._learner_id)
            self._links.send([self._learner_id], ms.Evaluate(best_score=best_score, is_final=True))

    def forget(self, learner_id: int) -> None:
        """Stop waiting for a learner that disconnected or reconnected."""
        if learner_id == self._learner_id:
            self._learner_id, self._stage = None, _Stage.ASKED
