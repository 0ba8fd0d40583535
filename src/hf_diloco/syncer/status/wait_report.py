"""Shows what a run waits for on the tape, in the status, and to the learners that wait with it."""

import logging
import math
from collections import defaultdict

from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.protocol.wait_reason import Wait, WaitReason, describe
from hf_diloco.storage import events
from hf_diloco.storage.status_file import Status, WaitStatus
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.learners.evictions import Evictions
from hf_diloco.syncer.status.accounting import Rate

logger = logging.getLogger(__name__)

# Every ending has many brief waits, which would only fill the tape and the terminals.
_MIN_RECORDED_SECONDS = 1.0
_MIN_SHOWN_SECONDS = 10.0
_MIN_SHOWN_IF_NORMAL_SECONDS = 60.0
_REPEAT_SECONDS = 600.0

_Key = tuple[int | None, WaitReason]


class WaitReport:
    """Follows :attr:`Rounds.waits`. Ordinary training is not reported."""

    def __init__(self, rounds: RoundsView, links: SyncerLinks, tape: Tape, evictions: Evictions) -> None:
        self._evictions = evictions
        self._rounds = rounds
        self._links = links
        self._tape = tape
        self._waits: dict[_Key, Wait] = {}
        self._began_at: dict[_Key, float] = {}
        self._recorded: set[_Key] = set()
        self._progress_rate = Rate()
        self._measured: set[tuple[int, float]] = set()  # the learners that have reported, and when they connected
        # By reason, when each learner was told. None stands for the syncer's log.
        self._told_at: dict[WaitReason, dict[int | None, float]] = {}

    def update(self, now: float) -> None:
        """Record the waits that have begun or ended, and announce the long ones. Call this after every input."""
        listed = (wait for wait in self._rounds.waits if wait.reason is not WaitReason.TRAINING)
        waits = {(wait.learner_id, wait.reason): wait for wait in listed}
        for key, previous in self._waits.items():
            seconds = now - self._began_at[key]
            if seconds >= _MIN_RECORDED_SECONDS:
                self._record(waits.get(key, previous), seconds, now, has_ended=key not in waits)
        self._waits = waits
        self._began_at = {key: self._began_at.get(key, now) for key in waits}
        long_waits = self._long_waits(now)
        self._told_at = {reason: self._told_at.get(reason, {}) for reason in long_waits}
        for reason, group in long_waits.items():
            self._announce(group, self._told_at[reason], now)

    def _record(self, wait: Wait, seconds: float, now: float, *, has_ended: bool) -> None:
        learner_id, reason = key = wait.learner_id, wait.reason
        if has_ended:
            self._recorded.discard(key)
            self._tape.record(
                events.Waited(learner_id=learner_id, reason=reason.value, lasted_seconds=round(seconds, 3))
            )
        elif key not in self._recorded:
            self._recorded.add(key)
            self._tape.record(events.Wait(learner_id=learner_id, reason=reason.value, max_seconds=_left(wait, now)))

    def _long_waits(self, now: float) -> dict[WaitReason, list[Wait]]:
        groups: dict[WaitReason, list[Wait]] = defaultdict(list)
        for key, wait in self._waits.items():
            # The headline of the status and the learners that join already explain the start.
            if now >= self._began_at[key] + self._shown_after(wait, now) and wait.reason is not WaitReason.START:
                groups[wait.reason].append(wait)
        return groups

    def _shown_after(self, wait: Wait, now: float) -> float:
        member = None if wait.learner_id is None else self._rounds.members.get(wait.learner_id)
        # The wait for a learner that pauses may expire within that time, and cost its work.
        if member is not None and wait.reason.is_normal and member.state(now) != "idle":
            return member.timeout(_MIN_SHOWN_IF_NORMAL_SECONDS)
        return _MIN_SHOWN_SECONDS

    def _announce(self, waits: list[Wait], told_at: dict[int | None, float], now: float) -> None:
        awaited = {wait.learner_id for wait in waits}
        is_at_epoch = waits[0].reason is WaitReason.END_OF_EPOCH
        idle = self._rounds.waiting_after_epoch() if is_at_epoch else self._rounds.members.resting
        waiting = [member.learner_id for member in idle if member.learner_id not in awaited]
        for learner_id in (None, *waiting):
            if now < told_at.get(learner_id, -math.inf) + _REPEAT_SECONDS:
                continue
            told_at[learner_id] = now
            if learner_id is None:
                logger.info("[syncer] %s", self._text(waits, now))
            else:
                self._links.send([learner_id], ms.Waiting(text=self._text(waits, now)))

    def _text(self, waits: list[Wait], now: float) -> str:
        return describe(waits, now, str(self._evictions.run_path), self._evictions.reasons)

    def describe(self, status: Status, now: float) -> None:
        """Add the waits and the time left to a status that has its progress."""
        status.waits = [
            WaitStatus(
                learner_id=wait.learner_id,
                reason=wait.reason.value,
                lasted_seconds=round(now - self._began_at[key], 1),
                max_seconds=_left(wait, now),
            )
            for key, wait in self._waits.items()
        ]
        status.wait_notes = [self._text(group, now) for group in self._long_waits(now).values()]
        status.ends_in_seconds = self._seconds_left(status.progress or 0.0, now)

    def _seconds_left(self, progress: float, now: float) -> float | None:
        # While the run waits for an absent learner, its end cannot be estimated. The measurement starts again, so that
        # the wait does not lower the speed that is measured once the learner is back.
        if any(wait.reason in (WaitReason.ONLY_READER, WaitReason.RESTART) for wait in self._waits.values()):
            self._progress_rate = Rate()
        # The first report of each learner adds all that it has trained during an outage, which would count as speed.
        connected = self._rounds.members.connected()
        reporting = {(one.learner_id, one.linked_at) for one in connected if (one.progressed_at or 0.0) > one.linked_at}
        if reporting - self._measured:
            self._progress_rate = Rate()
        self._measured = reporting
        per_second = self._progress_rate.of(progress, now)
        return (1 - progress) / per_second if per_second is not None and per_second > 0 else None


def _left(wait: Wait, now: float) -> float | None:
    return round(max(wait.until - now, 0.0), 1) if wait.until < math.inf else None
