"""Fits the merges to the rates at which learners copy fragments from their accelerators.

The fastest learners set the shortest merge interval. One that cannot copy the model once in an interval takes part in
fewer merges, like one with a slow upload: it is asked ahead of time, and no round waits for it.
"""

import heapq
from collections.abc import Sequence

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.syncer.membership.member_states import Activity
from hf_diloco.protocol.syncer.membership.members import Member

_SIMILAR = 1.5  # a learner that needs at most this many times the interval of the fastest ones counts as one of them
_NOISE = 1.1  # the factor by which the measured step times of equal machines may differ


class CopyPace:
    """Derives the limits of the merges from each ``Member.copies_per_step``.

    Attributes:
        min_interval: The lower limit of the frequent early merges' interval, in steps.
    """

    def __init__(self, config: SyncerConfig) -> None:
        self.min_interval = 0.0
        self._config = config
        self._too_slow: set[int] = set()

    def refresh(self, candidates: Sequence[Member], step_seconds: float, interval: float) -> None:
        """Follow the latest rates.

        Args:
            candidates: The learners that rounds would otherwise wait for. A quorum of them always keeps up.
            step_seconds: The run's step time.
            interval: The merge interval that the run would otherwise have.
        """
        self.min_interval = 0.0
        self._too_slow = set()
        needs = {member.learner_id: self._model_seconds(member) for member in candidates if _is_limited(member)}
        if not needs:
            return
        fastest = heapq.nsmallest(self._config.min_quorum, map(self._model_seconds, candidates))[-1]
        # Waiting for a similar learner may cost some of the early merges, but must not stretch the usual interval.
        max_need = min(_SIMILAR * fastest, _NOISE * max(fastest, self._config.sync_every * step_seconds))
        slowest_similar = max((need for need in needs.values() if need <= max_need), default=0.0)
        self.min_interval = min(slowest_similar / step_seconds, self._config.sync_every)
        max_seconds = max(slowest_similar, interval * step_seconds)
        self._too_slow = {learner_id for learner_id, need in needs.items() if need > max_seconds}

    def _model_seconds(self, member: Member) -> float:
        """Return the time in which a learner can copy every fragment once."""
        return self._config.num_fragments / (member.copies_per_step or self._config.num_fragments) * member.step_seconds

    def keeps_up(self, member: Member) -> bool:
        """Return whether a learner's copies allow it to take part in every merge."""
        return member.learner_id not in self._too_slow or not _is_limited(member)


def _is_limited(member: Member) -> bool:
    """Return whether a learner needs several steps to copy the model. Without steps, it copies without a pause."""
    is_training = member.activity is Activity.ACTIVE and not member.to_merge
    return is_training and 0 < member.copies_per_step < len(member.fragments)


def slowdown_of(member: Member, step_seconds: float) -> float:
    """Return ``Ask.slowdown``, given the run's step time. Noise must not make equal learners pin more memory."""
    slowdown = member.step_seconds / step_seconds
    return slowdown if member.copies_per_step and slowdown > _NOISE else 1.0


def can_copy(member: Member, num_planned: int = 0) -> bool:
    """Return whether a learner could read one more fragment after its current step, besides ``num_planned`` others."""
    if not _is_limited(member):
        return True
    num_asked = sum(request.steps == member.steps for request in member.requests.values())
    return num_asked + num_planned < member.copies_per_step
