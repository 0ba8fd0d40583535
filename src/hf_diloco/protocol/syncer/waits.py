"""Lists what a run waits for.

The final merges begin when the list is empty during training, and the syncer exits when it is empty after the save. Its
deadlines wake the syncer, and the status, the tape and the terminals show it. To add a wait, give it a reason in
protocol/wait_reason.py and yield it here.

While any learner trains, an absent one holds up nothing, so it is not listed.
"""

import math
from collections.abc import Iterator

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, NEGLIGIBLE_SHARE
from hf_diloco.protocol.syncer.ending.awaited_sites import AwaitedSites
from hf_diloco.protocol.syncer.ending.deliveries import Deliveries
from hf_diloco.protocol.syncer.ending.possible_end import PossibleEnd
from hf_diloco.protocol.syncer.ending.stages import LONG_PAUSE_SECONDS, Ending, RunPhase
from hf_diloco.protocol.syncer.membership.hangs import hang_timeout, owes_heartbeats
from hf_diloco.protocol.syncer.membership.member_states import (
    FINISHED,
    LINKED,
    RELEASED,
    STARTED,
    WAITING,
    Activity,
    Connection,
    Instruction,
    Standing,
)
from hf_diloco.protocol.syncer.membership.members import IDLE_SECONDS, RETURN_SECONDS, Member, Members
from hf_diloco.protocol.syncer.progress.workload import Workload
from hf_diloco.protocol.wait_reason import Wait, WaitReason


class Waits:
    """Derives the waits of a run from the state of its learners. It has no state of its own."""

    def __init__(
        self,
        config: SyncerConfig,
        members: Members,
        ending: Ending,
        workload: Workload,
        deliveries: Deliveries,
        possible_end: PossibleEnd,
        sites: AwaitedSites,
    ) -> None:
        self._config = config
        self._members = members
        self._ending = ending
        self._workload = workload
        self._deliveries = deliveries
        self._possible_end = possible_end
        self._sites = sites

    def at(self, now: float, starts_at: float | None = None) -> list[Wait]:
        """Return what the run waits for. ``starts_at`` is the latest start of a run that has yet to start."""
        phase, suspended_until = self._ending.phase, self._members.suspended_until
        if phase is RunPhase.FINISHED:
            waits = [self._after_save(member, now) for member in self._remaining()]
        elif phase is RunPhase.SAVING:
            waits = []
        elif phase is RunPhase.DRAINING:
            waits = [*self._for_final_updates(), *self._for_reconnections(now)]
        elif suspended_until is not None:
            connected = self._members.connected()
            waits = [Wait(member.learner_id, WaitReason.FINAL_UPDATES, suspended_until) for member in connected]
        elif starts_at is not None:
            waits = [Wait(None, WaitReason.START, starts_at if now < starts_at else math.inf)]
        elif self._members and not self._remaining():
            waits = []
        elif self._ending.finish_at is None:
            waits = list(self._while_incomplete(now))
        else:
            waits = [*self._once_complete(self._ending.finish_at, now), *self._for_reconnections(now)]
        return [wait for wait in waits if now < wait.until]

    def _remaining(self) -> list[Member]:
        return [member for member in self._members.values() if member.connection is not Connection.LEFT]

    def _unfinished(self) -> list[Member]:
        return [member for member in self._remaining() if member.activity not in FINISHED]

    def _for_reconnections(self, now: float) -> Iterator[Wait]:
        sites = self._sites.undelivered(now)
        for learner_id, until in sites.items():
            yield Wait(learner_id, WaitReason.ONLY_READER, until)
        for learner_id in sorted(self._members.may_return(now) - sites.keys()):
            yield Wait(learner_id, WaitReason.RECONNECTION, self._reconnects_by(self._members[learner_id]))

    def _reconnects_by(self, member: Member) -> float:
        return member.absent_since + self._config.link_timeout_seconds

    # Until a learner has completed the run

    def _while_incomplete(self, now: float) -> Iterator[Wait]:
        """Wait for the learners that can train the rest. There is no limit until one has finished or quit."""
        has_finished = any(member.activity in FINISHED for member in self._members.present)
        is_limited = has_finished or self._ending.left_at > -math.inf
        able = [member for member in self._unfinished() if member.can_help or not self._ending.has_stopped_early]
        linked = [member for member in able if member.connection in LINKED]
        until = max(map(_continues_by, linked), default=-math.inf)
        if now < until or (linked and not is_limited):
            yield Wait(None, WaitReason.TRAINING, until if is_limited else math.inf)
            yield from self._beside_training(linked, now, has_finished=has_finished)
            return
        yield from self._for_reconnections(now)
        absent = [one for one in able if one.connection not in LINKED and one.heard_at > self._ending.stopped_early_at]
        for member in absent:
            # The last learner to train is expected to restart, however long that takes.
            was_last = not has_finished and member.heard_at > self._ending.left_at
            yield Wait(
                member.learner_id, WaitReason.RESTART, math.inf if was_last else member.heard_at + RETURN_SECONDS
            )
        if not absent and not is_limited:
            yield Wait(None, WaitReason.RESTART)

    def _beside_training(self, linked: list[Member], now: float, *, has_finished: bool) -> Iterator[Wait]:
        """Name what holds up the merges, or the learners that have nothing to train."""
        if self._members.lacks_quorum(now):
            yield Wait(None, WaitReason.QUORUM)
        for member in self._possible_end.awaited(self._workload.share()):
            yield Wait(member.learner_id, WaitReason.END_OF_EPOCH, self._hangs_at(member))
        activities = {member.activity for member in self._members.resting}
        for_held_work = list(self._for_held_work(activities, now))
        yield from for_held_work
        # Those that wait have left the rest to the others, even if none of these holds any work.
        is_left_to_others = has_finished or (not activities.isdisjoint(WAITING) and not for_held_work)
        for member in linked:
            if is_left_to_others and member.activity is Activity.ACTIVE:
                yield Wait(member.learner_id, WaitReason.CONTINUATION, _continues_by(member))

    def _for_held_work(self, resting: set[Activity], now: float) -> Iterator[Wait]:
        if Activity.OUT_OF_DATA in resting:
            for wait in self._workload.recorded.data.waits:
                if wait.learner_id is not None and wait.learner_id in self._members:
                    yield wait._replace(until=min(wait.until, self._hangs_at(self._members[wait.learner_id])))
        if Activity.STANDING_BY in resting:
            for member in self._deliveries.at_risk(now):
                until = self._hangs_at(member) if member.connection in LINKED else self._reconnects_by(member)
                yield Wait(member.learner_id, WaitReason.DELIVERY, until)

    # From then until the final merges

    def _once_complete(self, finish_at: float, now: float) -> Iterator[Wait]:
        """Wait for the steps that the others have yet to report. They are told to stop at ``finish_at``."""
        started = [member for member in self._members.connected() if member.instruction in STARTED and member.can_help]
        needed = {member.learner_id for member in started if member.present(now) or not member.was_replaced}
        if not needed and not self._ending.expects_checkpoints:
            yield Wait(None, WaitReason.RESTART, finish_at)
        for member in self._unfinished():
            is_needed = member.learner_id in needed
            pause_ends_at = self._pause_ends_at(member, finish_at) if is_needed else finish_at
            if member.present(now) and (is_needed or now >= finish_at):
                idle_at = member.idle_at() or math.inf
                yield Wait(member.learner_id, WaitReason.LAST_STEPS, max(idle_at, pause_ends_at))
            elif is_needed:
                yield Wait(member.learner_id, WaitReason.PAUSE, pause_ends_at)
            elif self._ending.expects_checkpoints:
                yield Wait(member.learner_id, WaitReason.SAVED_WORK, finish_at)

    def _pause_ends_at(self, member: Member, finish_at: float) -> float:
        """Return until when the final merges wait for the steps of a learner that is busy, as with an evaluation."""
        if not member.steps or not self._config.is_automatic("finish_wait_seconds"):
            return finish_at
        silent_at = member.alive_at + member.timeout(IDLE_SECONDS)
        if silent_at <= finish_at:
            return finish_at
        return min(silent_at, finish_at + max(self._max_pause_seconds(member), 0.0))

    def _max_pause_seconds(self, member: Member) -> float:
        """Return how much longer to wait for a learner that keeps reporting. A few steps are worth little time."""
        num_unmerged_tokens = (1 - member.settled_steps / member.steps) * member.tokens
        readers = [one for one in self._members.values() if one is member or self._workload.shares_data(member, one)]
        if num_unmerged_tokens > LENGTH_TOLERANCE * sum(reader.tokens for reader in readers):
            # The learner has saved the others this much time. The only reader of a dataset gets its usual hour.
            rate = sum(one.tokens_per_second for one in self._members.present)
            saved_seconds = member.tokens / (rate or math.inf)
            return max(saved_seconds, RETURN_SECONDS if len(readers) == 1 else LONG_PAUSE_SECONDS)
        run_seconds = self._workload.last_step * self._members.pace_seconds
        return min(NEGLIGIBLE_SHARE * run_seconds - self._ending.finish_wait_seconds, LONG_PAUSE_SECONDS)

    # During and after the final merges

    def _for_final_updates(self) -> Iterator[Wait]:
        """Name the learners that owe an update, or must download a merge before they can be asked for one."""
        for member in self._members.present:
            unapplied = (index for index, held in enumerate(member.fragments) if held.awaits_merge)
            if member.can_help and (member.requests or not all(map(member.has_delivered, unapplied))):
                yield Wait(member.learner_id, WaitReason.FINAL_UPDATES, self._hangs_at(member))

    def _after_save(self, member: Member, now: float) -> Wait:
        """Wait until a learner has the final parameters and has left."""
        deadlines = []
        if member.instruction in RELEASED:
            # The release carries the final buffers, which may take any time. Meanwhile, the learner sends heartbeats.
            silent_at = member.alive_at + member.timeout(IDLE_SECONDS)
            deadlines.append(max(member.released_at + self._config.link_timeout_seconds, silent_at))
        if member.connection not in LINKED:
            deadlines.append(max(self._reconnects_by(member), member.awaited_until))
        downloads_by = self._downloads_by(member)
        is_unresponsive = member.hangs(now) or member.standing is Standing.UNSTEADY
        deadlines.append(downloads_by if is_unresponsive else max(downloads_by, self._hangs_at(member)))
        reason = WaitReason.EXIT if member.instruction in RELEASED else WaitReason.DOWNLOAD
        return Wait(member.learner_id, reason, min(deadlines))

    def _hangs_at(self, member: Member) -> float:
        """Return when a connected learner is set aside if its heartbeats stop. See hangs.py."""
        return member.heard_at + hang_timeout(member, self._members) if owes_heartbeats(member) else math.inf

    def _downloads_by(self, member: Member) -> float:
        active_at = max(self._ending.saved_at, member.applied_at)
        if member.standing is not Standing.UNSTEADY:
            active_at = max(active_at, member.linked_at)
        # A learner that is still joining may need any time for one fragment.
        if member.instruction is Instruction.WAIT and any(held.in_flight for held in member.fragments):
            active_at = max(active_at, member.alive_at)
        return active_at + member.timeout(max(self._config.finish_wait_seconds, LONG_PAUSE_SECONDS))


def _continues_by(member: Member) -> float:
    return member.heard_at + member.timeout(RETURN_SECONDS)
