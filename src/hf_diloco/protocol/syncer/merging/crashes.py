"""Shortens the merge interval of a run that keeps losing work to crashes.

A step is safe only when it is merged in every fragment, so a crash costs a learner about one interval of its work. If
learners with the shares s of the combined speed have crashed in n global steps, an interval H loses H · Σ s / n of all
work. The links and the copies still limit the interval, as they do early in a run.
"""

import math
from typing import NamedTuple

from hf_diloco.core.settings import DEFAULTS, SyncerConfig
from hf_diloco.protocol.syncer.membership.members import Member, Members

_TOLERATED_LOSS = 0.02
# An update needs about two steps from its request to its application, so shorter intervals would save little.
_MIN_INTERVAL = 4.0
REMEMBERED_STEPS = 2000


class _Crash(NamedTuple):
    outer_step: int
    speed_share: float


class Crashes:
    """Remembers the processes that disappeared with unmerged steps since the global step ``first_step``."""

    def __init__(self, config: SyncerConfig, members: Members, first_step: int) -> None:
        self.first_step = first_step
        self._adapts = config.is_automatic("sync_every")
        self._members = members
        self._crashes: dict[tuple[int, str], _Crash] = {}

    def record_disconnect(self, member: Member, outer_step: int) -> None:
        """Count a learner's unmerged steps as lost, unless its process returns."""
        if not (self._adapts and member.can_help and member.steps > member.settled_steps):
            return
        # The learners that have just crashed too are included, so that the shares of a whole zone add up to 1.
        fleet = [one for one in self._members.values() if one.global_step >= outer_step - DEFAULTS["sync_every"]]
        total_rate = max(sum(one.tokens_per_second for one in fleet), member.tokens_per_second)
        if total_rate:
            crash = _Crash(outer_step, member.tokens_per_second / total_rate)
            self._crashes[member.learner_id, member.incarnation] = crash

    def record_hello(self, member: Member) -> None:
        """Forget the crash of a process that was only cut off, or whose steps return in a checkpoint."""
        self._crashes.pop((member.learner_id, member.incarnation), None)

    def max_interval(self, outer_step: int) -> float:
        """Return the longest merge interval, in steps, that keeps the lost work tolerable."""
        since = max(self.first_step, outer_step - REMEMBERED_STEPS)
        self._crashes = {process: crash for process, crash in self._crashes.items() if crash.outer_step >= since}
        # The first crash is left out, because a single one says nothing about how often they happen.
        repeated = list(self._crashes.values())[1:]
        return _tolerable_interval(outer_step - since, sum(crash.speed_share for crash in repeated))


def expected_max_interval(outer_step: int, lifetime_steps: float, num_learners: int) -> float:
    """Predict `Crashes.max_interval` for equal learners that each crash once in ``lifetime_steps`` on average."""
    num_steps = min(outer_step, REMEMBERED_STEPS)
    num_repeated = max(num_learners * num_steps / lifetime_steps - 1, 0.0)
    return _tolerable_interval(num_steps, num_repeated / num_learners)


def _tolerable_interval(num_steps: float, crashed_share: float) -> float:
    """Return the longest merge interval for a run in which this share of the speed crashes every ``num_steps``."""
    if not crashed_share:
        return math.inf
    return max(_TOLERATED_LOSS * num_steps / crashed_share, _MIN_INTERVAL)
