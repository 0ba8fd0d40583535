"""Measures how many of the training learners take part in merges, and why the others miss them. Performs no I/O."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from enum import Enum

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.protocol.syncer.transfers.requests import ANSWER_STEPS

_LOW_SHARE = 0.75
_SLOW_FACTOR = 2.0  # times the step of the fastest learner
# A period is long enough that neither a few merges nor a briefly overloaded host decide its share.
_PERIOD_MERGES = 16
_PERIOD_SECONDS = 120.0
_MAX_NAMES = 4


class Cause(Enum):
    """Why a learner missed a merge, with the remedy."""

    GRACE_LIMIT = (
        "--max-grace-seconds is shorter than a step and its transfer. Resume the syncer with a value of several steps."
    )
    SHARD = "a syncer shard cannot be reached from there. Check the shards' --advertise addresses and firewalls."
    SLOW_STEPS = "steps there take much longer than on the fastest learner. Use a smaller batch on slow learners."
    SLOW_LINK = "transfers take too long or vary widely. Measure the link with `hf-diloco doctor`."


@dataclass
class Tally:
    """The updates that a number of merges included and missed."""

    num_merges: int = 0
    num_included: int = 0
    missed: Counter[tuple[Cause, int]] = field(default_factory=Counter)  # by cause and learner id

    @property
    def share(self) -> float:
        """The share of the learners with new steps that a merge included."""
        return self.num_included / (self.num_included + self.missed.total()) if self.missed else 1.0

    def warning(self) -> str | None:
        """Name the most frequent cause and its remedy if the share is low."""
        if self.share >= _LOW_SHARE:
            return None
        cause = max(Cause, key=lambda one: sum(count for (why, _), count in self.missed.items() if why is one))
        worst = sorted([who for (why, who), _ in self.missed.most_common() if why is cause][:_MAX_NAMES])
        return (
            f"Merges included only {self.share:.0%} of the training learners, so the run gains less from its machines "
            f"than it could. Learner{'s' * (len(worst) > 1)} {', '.join(map(str, worst))} missed the most, because "
            f"{cause.value}"
        )


class Participation:
    """Counts the learners in each merge.

    Attributes:
        recent: The last complete period, which covers at least one sync interval. ``None`` before the first.
        total: All merges since the syncer started.
    """

    def __init__(self, config: SyncerConfig) -> None:
        self.recent: Tally | None = None
        self.total = Tally()
        self._config = config
        self._period = Tally()
        self._period_start: tuple[int, float] | None = None  # global step and time
        self._steps: dict[int, dict[int, int]] = {}  # by fragment and learner id, at the fragment's last merge

    def add(
        self, fragment_index: int, merged: Collection[int], training: Sequence[Member], *, step: int, now: float
    ) -> Tally | None:
        """Count a merge of the learners ``merged`` out of those ``training``. Return the period that it completes."""
        before = self._steps.get(fragment_index, {})
        self._steps[fragment_index] = {member.learner_id: member.steps for member in training}
        fastest_seconds = min((member.step_seconds for member in training), default=0.0)
        missed = [
            (self._cause(member, fragment_index, fastest_seconds), member.learner_id)
            for member in training
            if member.learner_id not in merged
            and member.steps >= before.get(member.learner_id, member.steps) + ANSWER_STEPS
        ]
        for tally in (self._period, self.total):
            tally.num_merges += 1
            tally.num_included += len(merged)
            tally.missed.update(missed)
        first_step, began_at = self._period_start = self._period_start or (step, now)
        is_long = step >= first_step + self._config.sync_every and now >= began_at + _PERIOD_SECONDS
        if not is_long or self._period.num_merges < _PERIOD_MERGES:
            return None
        self.recent, self._period, self._period_start = self._period, Tally(), None
        return self.recent

    def _cause(self, member: Member, fragment_index: int, fastest_seconds: float) -> Cause:
        limit = self._config.max_grace_seconds
        if not member.fragments[fragment_index].reachable:
            return Cause.SHARD
        if limit is not None and limit < member.step_seconds + member.return_trip_seconds.get():
            return Cause.GRACE_LIMIT
        return Cause.SLOW_STEPS if member.step_seconds > _SLOW_FACTOR * fastest_seconds else Cause.SLOW_LINK
