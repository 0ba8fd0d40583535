"""Logic for ending a run: stop the learners, run the final merges, save the model and let the learners exit."""

import math
from collections.abc import Sequence
from enum import Enum, StrEnum, auto

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.messages import Goodbye, Released, Send, Stop, Version
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE
from hf_diloco.protocol.syncer.ending.awaited_sites import AwaitedSites
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, IN_ROUNDS, MAY_TRAIN, RELEASED, Activity, Event
from hf_diloco.protocol.syncer.membership.members import IDLE_STEPS, Member, Members
from hf_diloco.protocol.syncer.progress.workload import Workload
from hf_diloco.protocol.transitions import Transitions, ignored_in, next_state

LONG_PAUSE_SECONDS = 600.0  # long enough for an evaluation, but finite in case a learner hangs
_MAX_SLOWDOWN = 3  # of a learner that may take its last steps after another has completed the run
_NOISE_SECONDS = 2.0  # a busy host can prolong any step to this


class RunPhase(StrEnum):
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
    """Holds the phase of the run, and the events from which waits.py derives when it moves on."""

    def __init__(
        self, config: SyncerConfig, members: Members, phase: RunPhase, workload: Workload, sites: AwaitedSites
    ) -> None:
        self.phase = phase
        self.expects_checkpoints = False  # a learner has brought steps from an outage, so absent ones may have some too
        self._config = config
        self._members = members
        self._workload = workload
        self._sites = sites
        self.finish_at: float | None = None  # when to stop the learners that are still training
        self._uploader: int | None = None
        self._best_holder: int | None = None  # the learner whose script will end with the best model of the run
        self.saved_at = 0.0  # when the final values were saved
        self.left_at = -math.inf  # when a learner last left permanently by its own decision
        self.stopped_early_at = -math.inf  # likewise, because its script considers the training done

    def record_goodbye(self, message: Goodbye, now: float) -> None:
        """Record why a learner has left, which decides how long the run waits for those that were already absent."""
        if message.for_good and not message.is_eviction:
            self.left_at = now
        if message.is_early_stop:
            self.stopped_early_at = now

    def record_early_stop(self, member: Member, now: float) -> None:
        """Record that a learner has finished because its script considers the training done."""
        if member.stopped_early_at == math.inf:
            member.stopped_early_at = self.stopped_early_at = now

    def record_lost_download(self, member: Member, now: float) -> None:
        """Record that a slow link has broken. At the end of a run, its learner gets time to resume the download."""
        is_at_end = self.phase is not RunPhase.TRAINING or member.activity in FINISHED
        if is_at_end and member.instruction in IN_ROUNDS and member.can_help:
            member.awaited_until = now + LONG_PAUSE_SECONDS

    @property
    def has_stopped_early(self) -> bool:
        """Whether the script of a learner has considered the training done."""
        return self.stopped_early_at > -math.inf

    def stop_stragglers(self, now: float) -> list[Send]:
        """Stop any learners that are still training ``finish_wait_seconds`` after one has completed the run.

        Slow ones and those that stand by are stopped at once, the latter also after a script's early stop.
        """
        if self.finish_at is None:
            self._check_finished(now)
        if self.finish_at is not None and self.phase is RunPhase.TRAINING:
            self._give_up_on_replaced(now)
        actions: list[Send] = []
        stops_all = self.phase is not RunPhase.TRAINING or (self.finish_at is not None and now >= self.finish_at)
        if stops_all or self.finish_at is not None or self.has_stopped_early:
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
        if self.finish_at is None or not self._config.is_automatic("finish_wait_seconds"):
            return False
        # The first step says little, because it may include a compilation.
        is_measured = member.throughput.tokens_per_second is not None
        return is_measured and member.step_seconds > max(_MAX_SLOWDOWN * self._members.pace_seconds, _NOISE_SECONDS)

    def _check_finished(self, now: float) -> None:
        """Begin to end the run if a learner has completed it. After an earlier end, the others continue."""
        finished = [member for member in self._members.present if member.activity in FINISHED and member.can_help]
        are_last = all(member.activity in FINISHED or not member.can_help for member in self._members.present)
        needed = 1 - LENGTH_TOLERANCE if are_last else 1
        # Examples that were read are lost if their learner fails before a merge, and the others must then repeat them.
        is_by_epochs = self._workload.length.unit is Unit.EPOCHS
        awaits_data = is_by_epochs and not are_last and not self._workload.recorded.data.is_complete
        awaits_data |= bool(finished) and self._sites.delay_final_merges(now)
        for member in finished:
            # The end would stop the learners that stand by to repeat an absent learner's work if it does not return.
            share = self._workload.completion(member, counts_absent=are_last)
            if share >= needed and not awaits_data:
                self.finish_at = now + self.finish_wait_seconds
            elif member.activity is Activity.FINISHED:
                member.transition(Event.FALLS_SHORT)
                if share < 1 - LENGTH_TOLERANCE:  # its last steps would age, or wait for a clock that stands still
                    member.begin_delivery(now)

    def _give_up_on_replaced(self, now: float) -> None:
        """Stop expecting steps from silent learners whose examples the others have trained."""
        if self._workload.length.unit is not Unit.EPOCHS:
            return
        for member in self._members.connected():
            is_silent = member.learner_id in self._workload.recorded.data.expired or not member.present(now)
            is_replaced = is_silent and member.steps > 0 and self._workload.share_left(member) == 0
            member.replaced_at_step = member.steps if is_replaced else None
        self._members.refresh(now)

    @property
    def finish_wait_seconds(self) -> float:
        """How long the others may train after a learner has completed the run."""
        if self._config.is_automatic("finish_wait_seconds"):
            return max(self._config.finish_wait_seconds, IDLE_STEPS * self._members.pace_seconds)
        return self._config.finish_wait_seconds

    def drain(self) -> None:
        """Begin the final merges."""
        self.phase = next_state(RUN_TRANSITIONS, self.phase, RunEvent.TRAINING_ENDS)

    def save(self) -> SaveFinal:
        self.phase = next_state(RUN_TRANSITIONS, self.phase, RunEvent.LAST_ROUND_MERGED)
        return SaveFinal()

    def saved(self, now: float, best_holder: int | None) -> None:
        self.phase = next_state(RUN_TRANSITIONS, self.phase, RunEvent.MODEL_SAVED)
        self.saved_at = now
        self._best_holder = best_holder

    def release_early(self, now: float) -> list[Send]:
        """Let the learners whose scripts have stopped leave with the current model, because the others train on.

        They first wait ``finish_wait_seconds``. Scripts usually stop at about the same time, and then share one model.
        """
        actions = []
        for member in self._members.connected():
            is_due = member.instruction in IN_ROUNDS and now >= member.stopped_early_at + self.finish_wait_seconds
            if is_due and self.finish_at is None and _has_delivered(member):
                member.transition(Event.RELEASE_SENT)
                member.released_at = now
                actions.append(Send((member.learner_id,), Released(is_final=False)))
        return actions

    def release(self, current: Sequence[Version], now: float) -> list[Send]:
        """Once the final model is saved, notify each learner that has applied the final parameters that it may exit."""
        actions: list[Send] = []
        if self.phase is not RunPhase.FINISHED:
            return actions
        awaits_best_holder = self._awaits_best_holder()
        for member in self._members.connected():
            versions = [held.version for held in member.fragments]
            if member.instruction not in RELEASED and versions == list(current):
                member.transition(Event.RELEASE_SENT)
                member.released_at = now
                is_preferred = member.learner_id == self._best_holder
                if self._uploader is None and (is_preferred or not awaits_best_holder):
                    self._uploader = member.learner_id
                actions.append(Send((member.learner_id,), Released(uploads=member.learner_id == self._uploader)))
        return actions

    def _awaits_best_holder(self) -> bool:
        """Return whether the upload is reserved for a learner that has finished, and has yet to be released."""
        return any(
            member.learner_id == self._best_holder and member.activity in FINISHED and member.instruction in IN_ROUNDS
            for member in self._members.connected()
        )


def _has_delivered(member: Member) -> bool:
    """Return whether a learner that has finished holds the merges of all its steps that count."""
    is_merged = member.settled_steps >= member.steps or not member.can_help
    return member.final_steps is not None and is_merged and not any(held.awaits_merge for held in member.fragments)
