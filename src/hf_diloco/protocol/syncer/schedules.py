"""Keeps each learner's :class:`~hf_diloco.protocol.schedule.Schedule` in line with the run."""

from __future__ import annotations

import math
import statistics
from dataclasses import dataclass

from hf_diloco.core.settings import SyncerConfig, num_clipped_together
from hf_diloco.protocol.messages import Hello, ScheduleApplied, SetSchedule
from hf_diloco.protocol.schedule import Schedule
from hf_diloco.protocol.syncer.member_states import FINISHED, Activity
from hf_diloco.protocol.syncer.members import IDLE_STEPS, Member, Members

_MIN_SPEED = 0.25  # of the mean tokens per second; a slower learner hardly enlarges the combined batch
_SPEED_TOLERANCE = 0.25  # of `progress_per_step`, on which a learner relies while the syncer is away
_PAUSE_STEPS, _PAUSE_SECONDS = 2, 0.5  # a learner pauses if it has reported no step for both of these
_ANNOUNCE_EVERY = 0.001  # of the run, which also limits the messages that pile up for a frozen learner


@dataclass
class _Learner:
    adaptation: Schedule  # turns the settings of its script into those of the run
    held: Schedule
    held_at_step: int
    is_in_flight: bool = False


class Schedules:
    """Decides when a learner needs a new schedule. Performs no I/O.

    A learner extrapolates the progress of a run by tokens, so a steady run needs few messages.
    """

    def __init__(self, config: SyncerConfig, members: Members) -> None:
        self._config = config
        self._members = members
        self._learners: dict[int, _Learner] = {}
        self._announced = 0.0

    def join(
        self, learner_id: int, hello: Hello, adaptation: Schedule, progress: float, now: float
    ) -> SetSchedule | None:
        """Register a connection, and return the schedule to send before the learner's next step, if it needs one."""
        held, at_step = hello.schedule or (Schedule(decay_factor=self._config.weight_decay_factor), 0)
        learner = self._learners[learner_id] = _Learner(adaptation, held, at_step)
        if held.progress_per_step:  # `progress` lacks what it has trained while it was away
            return None
        wanted = self._factors(learner, self._working(now))._replace(progress=progress)
        return None if wanted == held._replace(min_global_step=0.0) else _send(learner, wanted, at_step)

    def forget(self, learner_id: int) -> None:
        """Forget a learner that has disconnected."""
        self._learners.pop(learner_id, None)

    def acknowledge(self, learner_id: int, message: ScheduleApplied) -> None:
        """Record the schedule that a learner now follows."""
        self._learners[learner_id] = _Learner(self._learners[learner_id].adaptation, message.schedule, message.at_step)

    def review(self, learner_id: int, progress: float, now: float) -> SetSchedule | None:
        """Return a new schedule for a learner that has reported a step, if its own is outdated."""
        learner, member = self._learners[learner_id], self._members[learner_id]
        if learner.is_in_flight or member.activity in FINISHED:
            return None
        working = self._working(now)
        held = learner.held.after(member.steps - learner.held_at_step)
        wanted = self._factors(learner, working)
        is_outdated = wanted != held._replace(progress=0.0, progress_per_step=0.0, min_global_step=0.0)
        if total_tokens := self._config.total_tokens:
            if self._awaits_reports(now):
                progress = max(progress, held.progress)
            per_step = sum(map(_tokens_per_second, working)) * member.step_seconds / total_tokens
            wanted = wanted._replace(progress=progress, progress_per_step=per_step)
            tolerance = sum(map(_tokens_per_step, working)) / total_tokens  # each learner is within a step
            is_outdated |= abs(progress - held.progress) >= tolerance / 2
            is_outdated |= not math.isclose(per_step, held.progress_per_step, rel_tol=_SPEED_TOLERANCE)
        return _send(learner, wanted, member.steps) if is_outdated else None

    def take_paused(self, progress: float, now: float) -> list[int]:
        """Return the learners that need to be told the run's progress, because they send no reports to answer."""
        if abs(progress - self._announced) < _ANNOUNCE_EVERY:
            return []
        self._announced = progress
        return [learner_id for learner_id in self._learners if _is_paused(self._members[learner_id], now)]

    def tokens_per_global_step(self, now: float) -> float:
        """Estimate how many tokens all learners train while the global step advances by one."""
        return sum(map(_tokens_per_second, self._working(now))) * self._members.pace_seconds

    def _factors(self, learner: _Learner, working: list[Member]) -> Schedule:
        config, adaptation = self._config, learner.adaptation
        num_learners = (
            _count_learners(working) if config.is_automatic("expected_learners") else config.expected_learners
        )
        return adaptation._replace(
            rate_factor=adaptation.rate_factor * config.lr_scale,
            decay_factor=adaptation.decay_factor * math.pow(num_learners, -config.weight_decay_exponent),
            num_clipped_together=num_clipped_together(config, num_learners),
        )

    def _working(self, now: float) -> list[Member]:
        """Return the learners that are training, including those that are about to reconnect."""
        returning = [self._members[learner_id] for learner_id in sorted(self._members.may_return(now))]
        unheard = [member for member in returning if not member.incarnation]
        candidates = [*self._members.present, *unheard, *self._reconnected(now)]
        return [member for member in candidates if member.activity is Activity.ACTIVE]

    def _reconnected(self, now: float) -> list[Member]:
        """Return the learners that trained under an earlier syncer, and have yet to report a step to this one."""
        since = now - IDLE_STEPS * self._members.pace_seconds
        recent = [member for member in self._members.connected() if member.linked_at >= since]
        return [member for member in recent if member.global_step and not member.steps]

    def _awaits_reports(self, now: float) -> bool:
        return bool(self._members.may_return(now) or self._reconnected(now))


def _send(learner: _Learner, schedule: Schedule, at_step: int) -> SetSchedule:
    learner.is_in_flight = True
    return SetSchedule(schedule=schedule, at_step=at_step)


def _is_paused(member: Member, now: float) -> bool:
    if member.progressed_at is None or member.activity is not Activity.ACTIVE:
        return False
    return now > member.progressed_at + max(_PAUSE_SECONDS, _PAUSE_STEPS * member.step_seconds)


def _count_learners(working: list[Member]) -> int:
    speeds = [_tokens_per_second(member) for member in working if member.steps]
    least = _MIN_SPEED * statistics.fmean(speeds) if speeds else 0.0
    num_slow = sum(speed < least for speed in speeds)
    return max(len(working) - num_slow, 1)


def _tokens_per_step(member: Member) -> float:
    return member.tokens / max(member.steps, 1)


def _tokens_per_second(member: Member) -> float:
    return _tokens_per_step(member) / member.step_seconds
