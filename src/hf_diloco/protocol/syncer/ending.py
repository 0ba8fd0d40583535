"""Logic for ending a run: stop the learners, run the final merges, save the model and let the learners exit."""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import Enum, auto

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.messages import Goodbye, Released, Send, Stop, Version
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, NEGLIGIBLE_SHARE
from hf_diloco.protocol.syncer.member_states import (
    FINISHED,
    IN_ROUNDS,
    LINKED,
    MAY_TRAIN,
    RELEASED,
    STARTED,
    Activity,
    Connection,
    Event,
    Instruction,
    Standing,
)
from hf_diloco.protocol.syncer.members import IDLE_SECONDS, IDLE_STEPS, RETURN_SECONDS, Member, Members
from hf_diloco.protocol.syncer.workload import Workload
from hf_diloco.protocol.transitions import Transitions, ignored_in, next_state

_LONG_PAUSE_SECONDS = 600.0  # long enough for an evaluation, but finite in case a learner hangs
_MAX_SLOWDOWN = 3  # of a learner that may take its last steps after another has completed the run
_NOISE_SECONDS = 2.0  # a busy host can prolong any step to this


class RunPhase(str, Enum):
    """How far a run is from its end."""

    TRAINING = "training"
    DRAINING = "draining"  # the final rounds
    SAVING = "saving"
    FINISHED = "finished"


class RunEvent(Enum):
    """An event that changes the phase of a run."""

    TRAINING_ENDS = auto()
    LAST_ROUND_MERGED = auto()
    MODEL_SAVED = auto()  # the initial or the final one


MERGING = (RunPhase.TRAINING, RunPhase.DRAINING)

RUN_TRANSITIONS: Transitions[RunEvent, RunPhase] = {
    RunEvent.TRAINING_ENDS: {RunPhase.TRAINING: RunPhase.DRAINING},
    RunEvent.LAST_ROUND_MERGED: {RunPhase.DRAINING: RunPhase.SAVING},
    RunEvent.MODEL_SAVED: {RunPhase.SAVING: RunPhase.FINISHED, **ignored_in(*MERGING, RunPhase.FINISHED)},
}


class SaveFinal:
    """An action that tells the syncer to save the final model and then call :meth:`Rounds.saved`."""


class Ending:
    """Decides when the run moves on to its next phase."""

    def __init__(self, config: SyncerConfig, members: Members, phase: RunPhase, workload: Workload) -> None:
        self.phase = phase
        self.expects_checkpoints = False  # a learner has brought steps from an outage, so absent ones may have some too
        self._config = config
        self._members = members
        self._workload = workload
        self._finish_at: float | None = None  # when to stop the learners that are still training
        self._uploader: int | None = None  # the first learner that held the final values
        self._saved_at = 0.0  # when the final values were saved
        self._left_at = -math.inf  # when a learner last left permanently by its own decision
        self._stopped_early_at = -math.inf  # likewise, because its script considers the training done

    def record_goodbye(self, message: Goodbye, now: float) -> None:
        """Record why a learner has left, which decides how long the run waits for those that were already absent."""
        if message.for_good and not message.is_eviction:
            self._left_at = now
        if message.is_early_stop:
            self._stopped_early_at = now

    def record_lost_download(self, member: Member, now: float) -> None:
        """Record that a slow link has broken. At the end of a run, its learner gets time to resume the download."""
        is_at_end = self.phase is not RunPhase.TRAINING or member.activity in FINISHED
        if is_at_end and member.instruction in IN_ROUNDS and member.can_help:
            member.awaited_until = now + _LONG_PAUSE_SECONDS

    @property
    def has_stopped_early(self) -> bool:
        """Whether the script of a learner has considered the training done."""
        return self._stopped_early_at > -math.inf

    def stop_stragglers(self, now: float) -> list[Send]:
        """Stop any learners that are still training ``finish_wait_seconds`` after one has completed the run.

        Slow ones and those that stand by are stopped at once, the latter also after a script's early stop.
        """
        if self._finish_at is None:
            self._check_finished(now)
        actions: list[Send] = []
        stops_all = self.phase is not RunPhase.TRAINING or (self._finish_at is not None and now >= self._finish_at)
        if stops_all or self._finish_at is not None or self.has_stopped_early:
            for member in self._members.connected():
                is_due = member.instruction in MAY_TRAIN and (
                    stops_all or member.stands_by or self._is_too_slow(member)
                )
                if is_due and member.activity not in FINISHED:
                    member.transition(Event.STOP_SENT)
                    actions.append(Send((member.learner_id,), Stop(reason="another learner has finished")))
        return actions

    def _is_too_slow(self, member: Member) -> bool:
        """Return whether a complete run should not wait for the few steps by which a slow machine's clock is behind."""
        if self._finish_at is None or not self._config.is_automatic("finish_wait_seconds"):
            return False
        # The first step says little, because it may include a compilation.
        is_measured = member.throughput.tokens_per_second is not None
        return is_measured and member.step_seconds > max(_MAX_SLOWDOWN * self._members.pace_seconds, _NOISE_SECONDS)

    def _check_finished(self, now: float) -> None:
        """Begin to end the run if a learner has completed it. After an earlier end, the others continue."""
        finished = [member for member in self._members.present if member.activity in FINISHED and member.can_help]
        are_last = all(member.activity in FINISHED or not member.can_help for member in self._members.present)
        needed = 1 - LENGTH_TOLERANCE if are_last else 1
        for member in finished:
            share = self._workload.completion(member)
            if share >= needed:
                self._finish_at = now + self._finish_wait_seconds()
            elif member.activity is Activity.FINISHED:
                member.transition(Event.FALLS_SHORT)
                if share < 1 - LENGTH_TOLERANCE:  # its last steps would age, or wait for a clock that stands still
                    member.begin_delivery(now)

    def _finish_wait_seconds(self) -> float:
        if self._config.is_automatic("finish_wait_seconds"):
            return max(self._config.finish_wait_seconds, IDLE_STEPS * self._members.pace_seconds)
        return self._config.finish_wait_seconds

    def begins_to_drain(self, now: float) -> bool:
        if self.phase is not RunPhase.TRAINING or not self._all_finished(now):
            return False
        self.phase = next_state(RUN_TRANSITIONS, self.phase, RunEvent.TRAINING_ENDS)
        return True

    def _all_finished(self, now: float) -> bool:
        if not self._members or self._members.may_return(now):
            return False
        if all(member.connection is Connection.LEFT for member in self._members.values()):
            return True
        if self._finish_at is None:
            return now >= self._gives_up_at()
        if now >= self._finish_at:
            return now >= self._pauses_end_at(now) and all(
                member.activity in FINISHED for member in self._members.present
            )
        if self.expects_checkpoints:
            return not self._unfinished()
        training = [member for member in self._members.connected() if member.instruction in STARTED and member.can_help]
        training = [member for member in training if not self._was_replaced(member, now)]
        return bool(training) and all(member.activity in FINISHED for member in training)  # includes idle learners

    def _was_replaced(self, member: Member, now: float) -> bool:
        """Return whether a learner has been busy for so long that the others have trained its last examples."""
        is_busy = member.steps > 0 and not member.present(now)
        return is_busy and self._workload.length.unit is Unit.EPOCHS and self._workload.share_left(member) == 0

    def _pauses_end_at(self, now: float) -> float:
        """Return until when the final merges wait for the steps of learners that are busy, as with an evaluation."""
        assert self._finish_at is not None
        if not self._config.is_automatic("finish_wait_seconds"):
            return self._finish_at
        deadlines = [self._finish_at]
        for member in self._members.connected():
            is_busy = member.steps and member.can_help and member.activity not in FINISHED
            if is_busy and not self._was_replaced(member, now):
                silent_at = member.alive_at + max(IDLE_SECONDS, IDLE_STEPS * member.step_seconds)
                deadlines.append(min(silent_at, self._finish_at + self._max_pause_seconds(member)))
        return max(deadlines)

    def _max_pause_seconds(self, member: Member) -> float:
        """Return how much longer to wait for a learner that keeps reporting. A few steps are worth little time."""
        num_unmerged_tokens = (1 - member.settled_steps / member.steps) * member.tokens
        readers = [one for one in self._members.values() if one is member or self._workload.shares_data(member, one)]
        if num_unmerged_tokens > LENGTH_TOLERANCE * sum(reader.tokens for reader in readers):
            # The learner has saved the others this much time.
            rate = sum(one.tokens_per_second for one in self._members.present)
            return max(member.tokens / (rate or math.inf), _LONG_PAUSE_SECONDS)
        run_seconds = self._workload.last_step * self._members.pace_seconds
        return min(NEGLIGIBLE_SHARE * run_seconds - self._finish_wait_seconds(), _LONG_PAUSE_SECONDS)

    def _unfinished(self) -> list[Member]:
        remaining = (member for member in self._members.values() if member.connection is not Connection.LEFT)
        return [member for member in remaining if member.activity not in FINISHED]

    def _gives_up_at(self) -> float:
        """Return when an incomplete run ends, unless a learner continues it.

        It never does if its last learner was lost or preempted, because that one is expected to restart.
        """
        has_finished = any(member.activity in FINISHED for member in self._members.present)
        if not has_finished and self._left_at == -math.inf:
            return math.inf
        deadlines = []
        for member in self._unfinished():
            if self.has_stopped_early and not member.can_help:
                continue
            heard_at = max(member.absent_since, member.linked_at, member.alive_at, member.progressed_at or 0.0)
            if member.connection in LINKED:
                deadlines.append(heard_at + max(RETURN_SECONDS, IDLE_STEPS * member.step_seconds))
            elif heard_at > self._stopped_early_at:
                deadlines.append(heard_at + RETURN_SECONDS if has_finished or heard_at <= self._left_at else math.inf)
        return max(deadlines, default=-math.inf)

    def save(self) -> SaveFinal:
        self.phase = next_state(RUN_TRANSITIONS, self.phase, RunEvent.LAST_ROUND_MERGED)
        return SaveFinal()

    def saved(self, now: float) -> None:
        self.phase = next_state(RUN_TRANSITIONS, self.phase, RunEvent.MODEL_SAVED)
        self._saved_at = now

    def release(self, current: Sequence[Version], now: float) -> list[Send]:
        """Once the final model is saved, notify each learner that has applied the final parameters that it may exit."""
        actions: list[Send] = []
        if self.phase is not RunPhase.FINISHED:
            return actions
        for member in self._members.connected():
            versions = [held.version for held in member.fragments]
            if member.instruction not in RELEASED and versions == list(current):
                member.transition(Event.RELEASE_SENT)
                member.released_at = now
                if self._uploader is None:
                    self._uploader = member.learner_id
                actions.append(Send((member.learner_id,), Released(uploads=member.learner_id == self._uploader)))
        return actions

    def done(self, now: float) -> bool:
        """Return whether the final model is saved and every learner has received it, left or timed out."""
        if self.phase is not RunPhase.FINISHED:
            return False
        timeout = self._config.link_timeout_seconds
        return all(
            member.connection is Connection.LEFT
            or (member.instruction in RELEASED and now - member.released_at >= timeout)
            or (member.connection not in LINKED and now >= self._returns_by(member))
            or ((member.hangs(now) or member.standing is Standing.UNSTEADY) and now >= self._waits_until(member))
            for member in self._members.values()
        )

    def _returns_by(self, member: Member) -> float:
        """Return the time at which to stop waiting for a disconnected learner, which may lack its release."""
        return max(member.absent_since + self._config.link_timeout_seconds, member.awaited_until)

    def _waits_until(self, member: Member) -> float:
        """Return the time at which to stop waiting for a learner that is connected but unresponsive."""
        active_at = max(self._saved_at, member.applied_at)
        if member.standing is not Standing.UNSTEADY:
            active_at = max(active_at, member.linked_at)
        if member.instruction is Instruction.WAIT and any(held.in_flight for held in member.fragments):
            active_at = max(active_at, member.alive_at)  # it is downloading, and one fragment may take any time
        return active_at + max(self._config.finish_wait_seconds, _LONG_PAUSE_SECONDS, IDLE_STEPS * member.step_seconds)

    def deadlines(self, now: float) -> list[float]:
        """Return the times at which to stop stragglers, or to give up on unresponsive learners."""
        if self.phase is RunPhase.FINISHED:
            linked = [member for member in self._members.connected() if member.instruction not in RELEASED]
            absent = [member for member in self._members.values() if member.connection is Connection.ABSENT]
            return [*map(self._waits_until, linked), *map(self._returns_by, absent)]
        if self.phase is not RunPhase.TRAINING:
            return []
        if self._finish_at is None:
            return [self._gives_up_at()]
        return [self._finish_at, self._pauses_end_at(now)]
