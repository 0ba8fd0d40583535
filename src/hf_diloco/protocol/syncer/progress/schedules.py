"""Keeps each learner's :class:`~hf_diloco.protocol.schedule.Schedule` in line with the run."""

import math
from dataclasses import dataclass

from hf_diloco.algorithm.rules import rule_of
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Hello, ScheduleApplied, SetSchedule
from hf_diloco.protocol.schedule import NO_RATE_LIMIT, RATE_IS_BEHIND, Schedule
from hf_diloco.protocol.syncer.damping.damper import Damper
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, Activity, Connection, Instruction
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.progress.recipe import Recipe

_SPEED_TOLERANCE = 0.25  # of `progress_per_step`, on which a learner relies while the syncer is away
_PAUSE_STEPS, _PAUSE_SECONDS = 2, 0.5  # a learner pauses if it has reported no step for both of these
_PRECISION = 0.001  # of the progress, which also limits the messages that pile up for a frozen learner
# Each change costs a message and a line of the tape for every learner.
_TOLERANCE = 0.05


class RateLimit:
    """Follows the lowest offer of the connected learners, and keeps its value while none of them makes one."""

    def __init__(self) -> None:
        self.value = NO_RATE_LIMIT
        self._offers: dict[int, float] = {}
        self._behind: set[int] = set()

    @property
    def are_all_behind(self) -> bool:
        """Whether a learner's rate is behind the run, and no other learner says what the rate should be."""
        return bool(self._behind) and not self._offers

    def reset(self, value: float = NO_RATE_LIMIT) -> None:
        """Continue from a stored limit, or begin a stage whose script may have another schedule."""
        self.value = value
        self._offers.clear()
        self._behind.clear()

    def record(self, learner_id: int, offer: float | None) -> None:
        """Record the offer in a learner's report."""
        self.forget(learner_id)
        if offer == RATE_IS_BEHIND:
            self._behind.add(learner_id)
        if offer is None or not 0 <= offer < math.inf:
            return
        self._offers[learner_id] = offer
        lowest = min((one for one in self._offers.values() if one != NO_RATE_LIMIT), default=NO_RATE_LIMIT)
        if not math.isclose(lowest, self.value, rel_tol=_TOLERANCE):
            self.value = lowest

    def forget(self, learner_id: int) -> None:
        """Withdraw a learner's offer."""
        self._offers.pop(learner_id, None)
        self._behind.discard(learner_id)


@dataclass
class _Learner:
    adaptation: Schedule  # turns the settings of its script into those of the run
    held: Schedule
    held_at_step: int
    has_reconnected: bool
    continues_checkpoint: bool
    is_in_flight: bool = False


class Schedules:
    """Decides when a learner needs a new schedule. Performs no I/O.

    A learner extrapolates the progress, so a steady run needs few messages. The argument ``run`` holds the actual one.
    """

    def __init__(self, config: SyncerConfig, members: Members, recipe: Recipe, damper: Damper) -> None:
        self.rate_limit = RateLimit()
        self._recipe = recipe
        self._damper = damper
        self._config = config
        self._members = members
        self._learners: dict[int, _Learner] = {}
        self._announced = 0.0

    def join(self, learner_id: int, hello: Hello, adaptation: Schedule, run: Schedule) -> SetSchedule | None:
        """Register a connection, and return the schedule to send before the learner's next step, if it needs one."""
        held, at_step = hello.schedule or (Schedule(decay_factor=self._config.weight_decay_factor), 0)
        adaptation = adaptation._replace(steps_set_back=held.steps_set_back)
        learner = _Learner(adaptation, held, at_step, hello.schedule is not None, hello.continues_checkpoint)
        self._learners[learner_id] = learner
        # Only its next report tells which of its steps the progress refers to. A learner that extrapolates correctly
        # still holds the schedule of its step 0, however many it has taken since.
        may_have_trained = at_step or (hello.schedule is not None and hello.global_step)
        if may_have_trained and run.progress:
            return None
        # The member may still describe a previous process, so the next report decides whether this one stands by.
        wanted = self._wanted(learner_id, run)._replace(stands_by=held.stands_by)
        return None if wanted == held._replace(min_global_step=0.0) else _send(learner, wanted, at_step)

    def set_back(self, learner_id: int, num_steps: int) -> None:
        """Take steps off the clock of a learner that has just joined, with its next schedule."""
        learner = self._learners[learner_id]
        learner.adaptation = learner.adaptation._replace(steps_set_back=learner.held.steps_set_back + num_steps)

    def set_num_read(self, learner_id: int, num_read: int) -> None:
        """Add the run's position in its dataset to all further schedules of a learner."""
        learner = self._learners[learner_id]
        learner.adaptation = learner.adaptation._replace(num_read=float(num_read))

    def is_ahead(self, learner_id: int) -> bool:
        """Return whether a learner has yet to set its clock back."""
        learner = self._learners[learner_id]
        return learner.held.steps_set_back < learner.adaptation.steps_set_back

    def forget(self, learner_id: int) -> None:
        """Forget a learner that has disconnected."""
        self._learners.pop(learner_id, None)
        self.rate_limit.forget(learner_id)

    def acknowledge(self, learner_id: int, message: ScheduleApplied) -> None:
        """Record the schedule that a learner now follows."""
        learner = self._learners[learner_id]
        learner.held, learner.held_at_step = message.schedule, message.at_step
        learner.is_in_flight = False

    def review(self, learner_id: int, run: Schedule, now: float, *, is_waiting: bool = False) -> SetSchedule | None:
        """Return a new schedule for a learner that has reported, if its own is outdated or it waits for one."""
        learner, member = self._learners[learner_id], self._members[learner_id]
        if learner.is_in_flight or (member.activity in FINISHED and not self.is_ahead(learner_id)):
            return None
        held = learner.held.after(member.steps - learner.held_at_step)
        # The progress may lack the steps of learners that are reconnecting. Their speed is missing too until they
        # report, but that of an absent learner must not count, because it may have stopped. A new process has only
        # been given a guess of that speed.
        awaits_reports = self._members.awaits_reports
        if awaits_reports and learner.has_reconnected:
            run = run._replace(progress_per_step=max(run.progress_per_step, held.progress_per_step))
        if run.progress < held.progress and awaits_reports and learner.has_reconnected:
            run, is_waiting = held, False
        elif run.progress < held.progress and (
            awaits_reports or self._may_train_offline() or self._may_bring_checkpoints(member, now)
        ):
            run, is_waiting = run._replace(progress=held.progress), False
        wanted = self._wanted(learner_id, run)
        if held.stands_by and wanted.stands_by:
            return None
        return _send(learner, wanted, member.steps) if is_waiting or _differs(held, wanted) else None

    def _may_train_offline(self) -> bool:
        """Return whether an absent learner may still be training. One that has delivered all its steps has stopped."""
        absent = (self._members[learner_id] for learner_id in self._members.returning)
        return any(not member.steps or member.settled_steps < member.steps for member in absent)

    def _may_bring_checkpoints(self, first: Member, now: float) -> bool:
        """Return whether others may be about to return from the outage whose steps a learner has just brought."""
        has_just_returned = now <= first.linked_at + self._config.link_timeout_seconds
        if not (has_just_returned and self._learners[first.learner_id].continues_checkpoint):
            return False
        others = (one for one in self._members.values() if one is not first and one.connection is not Connection.LEFT)
        return any(not other.steps or other.connection is Connection.ABSENT for other in others)

    def take_paused(self, progress: float, now: float) -> list[Member]:
        """Return the learners that need to be told the run's progress, because they send no reports to answer."""
        if abs(progress - self._announced) < _PRECISION:
            return []
        self._announced = progress
        return [member for member in self._members.connected() if self._is_paused(member, now)]

    def _is_paused(self, member: Member, now: float) -> bool:
        if member.progressed_at is None or member.activity in FINISHED:
            return member.instruction is Instruction.WAIT and not member.global_step
        if member.activity is Activity.STANDING_BY:  # it keeps reporting
            return False
        step_seconds = member.step_seconds
        learner = self._learners.get(member.learner_id)
        # In a run by epochs, the others keep reading during a slow learner's step, so that step counts as a pause.
        if learner is not None and learner.held.num_datasets:
            step_seconds = min(step_seconds, self._members.pace_seconds)
        return now > member.progressed_at + max(_PAUSE_SECONDS, _PAUSE_STEPS * step_seconds)

    def announce(self, member: Member, run: Schedule, merged_at: int) -> SetSchedule:
        """Return the schedule for a learner that pauses, which replaces any that it has not yet applied."""
        learner = self._learners[member.learner_id]
        wanted = self._wanted(member.learner_id, run)
        return _send(learner, wanted._replace(min_global_step=float(merged_at)), member.steps)

    def _wanted(self, learner_id: int, run: Schedule) -> Schedule:
        config, adaptation = self._config, self._learners[learner_id].adaptation
        num_learners = (
            self._members.work.num_learners if config.is_automatic("expected_learners") else config.expected_learners
        )
        damping_factor = self._damper.rate_factor
        rule = rule_of(config)
        wanted = adaptation._replace(
            progress=run.progress,
            progress_per_step=run.progress_per_step,
            num_datasets=run.num_datasets,
            recipe_steps=run.recipe_steps,
            rate_limit=self.rate_limit.value,
            are_rates_behind=float(self.rate_limit.are_all_behind),
            rate_factor=adaptation.rate_factor * config.lr_scale * damping_factor,
            damping_factor=damping_factor,
            decay_factor=adaptation.decay_factor * math.pow(num_learners, -config.weight_decay_exponent),
            num_clipped_together=num_learners if rule.clips_together else 1,
            memory_factor=float(num_learners) if rule.lengthens_memory else 1.0,
            stands_by=float(learner_id in self._members and self._members[learner_id].stands_by),
        )
        return self._recipe.adapt(learner_id, wanted)


def _send(learner: _Learner, schedule: Schedule, at_step: int) -> SetSchedule:
    learner.is_in_flight = True
    return SetSchedule(schedule=schedule, at_step=at_step)


def _differs(held: Schedule, wanted: Schedule) -> bool:
    share_left = 1 - wanted.progress
    if abs(wanted.progress - held.progress) > max(wanted.progress_per_step / 2, _PRECISION * share_left):
        return True
    if not math.isclose(wanted.progress_per_step, held.progress_per_step, rel_tol=_SPEED_TOLERANCE):
        return True
    return wanted != held._replace(
        progress=wanted.progress, progress_per_step=wanted.progress_per_step, min_global_step=0
    )
