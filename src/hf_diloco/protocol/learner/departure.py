"""Decides what a learner sends after its last step, and when it gives up each wait. ``life_cycle`` has the stages."""

import math
from collections.abc import Collection
from dataclasses import replace
from typing import NamedTuple

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.last_upload import LastUpload, WithPayload
from hf_diloco.protocol.learner.life_cycle import Leaving, LeavingEvent, Stage
from hf_diloco.protocol.learner.state import LearnerState

PREEMPTED_GOODBYE_SECONDS = 5.0
_MAX_UPLOAD_ATTEMPTS = 3
_MAX_PARTS_IN_FLIGHT = 2

Outgoing = list[ms.Message | WithPayload]


class Conditions(NamedTuple):
    """What only the driver of the state machine can observe."""

    now: float
    is_signalled: bool  # The process has been told to stop.
    is_uploading: bool  # The link has queued payloads.


class Departure:
    """Advances ``LearnerState.leaving``. A driver begins a wait, and then calls :meth:`poll` until the stage changes.

    Attributes:
        stall_seconds: How long a working connection may be silent.
        files: The config and tokenizer files that training has changed, which a restarted syncer may lack.
        deadline: When the current wait is given up, as of the last poll.
    """

    def __init__(self, state: LearnerState, stall_seconds: float) -> None:
        self.stall_seconds = stall_seconds
        self.files: dict[str, bytes] = {}
        self.deadline = math.inf
        self.goodbye = ms.Goodbye(reason="the run is over")
        self.upload = LastUpload(state, "finished")
        self._state = state
        self._drain_seconds = 0.0
        self._patience_seconds = math.inf
        self._began_at = 0.0  # of the current wait
        self._moved_at = 0.0  # when an update was last on its way
        self._exits_at = -math.inf

    def finish(self, changed: Collection[str] = (), *, is_early_stop: bool = False) -> None:
        """Begin to wait for the end of the run. ``changed`` names the buffers and frozen tensors that have changed."""
        self._state.transition(LeavingEvent.FINISH)
        self._state.is_early_stop = is_early_stop
        if is_early_stop:
            self.goodbye = ms.Goodbye(reason="training ended early at this learner")
        self.upload = LastUpload(self._state, "finished", changed)

    def drain(self, reason: str, now: float, seconds: float, send_seconds: float, patience_seconds: float) -> None:
        """Begin a preemption, in which the learner waits ``seconds`` for its merges before it saves a checkpoint.

        After the save, it waits until ``send_seconds`` from now, or until no update has moved for ``patience_seconds``.
        """
        self._state.transition(LeavingEvent.PREEMPT)
        self.goodbye = ms.Goodbye(reason=reason, for_good=False, preempted=True)
        self._drain_seconds = seconds
        self._patience_seconds = patience_seconds
        self._began_at = self._moved_at = now
        self._exits_at = now + send_seconds

    def leave(self, goodbye: ms.Goodbye, until: float, changed: Collection[str] = ()) -> None:
        """Begin the last wait for merges, which ends at ``until`` unless :meth:`drain` has allowed more time."""
        self._state.transition(LeavingEvent.LEAVE)
        self.goodbye = goodbye
        self.upload = LastUpload(self._state, "leaving", changed)
        self._exits_at = max(self._exits_at, until)

    def close(self) -> None:
        """Free the last snapshot, which may be a copy of the whole model."""
        self._state.outbox.last = None
        self.upload = LastUpload(self._state, "finished")

    @property
    def awaits_merges(self) -> bool:
        """Whether the learner has unmerged steps that can still be merged."""
        return self._state.fatal is None and self._state.has_trained and self._state.unmerged_steps() > 0

    @property
    def has_sent_all(self) -> bool:
        """Whether the syncer has all that it needs from this learner."""
        return self.upload.is_complete and (self._state.leaving is Leaving.FINISHING or not self.awaits_merges)

    @property
    def goodbye_seconds(self) -> float:
        """How long the goodbye may take. TCP may be slow to resume a stream after the link was full."""
        return PREEMPTED_GOODBYE_SECONDS if self.goodbye.preempted else self.stall_seconds

    def may_stay(self, now: float) -> bool:
        """Return whether to keep waiting for the model that the syncer saves, in order to evaluate that model."""
        state = self._state
        return state.link.stay is not None and state.fatal is None and now <= (state.suspended_until or math.inf)

    def poll(self, conditions: Conditions) -> Outgoing:
        """Return the messages to send now, and advance to the next stage if the current wait is over."""
        match self._state.leaving:
            case Leaving.FINISHING if self._state.stage is not Stage.RELEASED:
                return self._report_finish(conditions)
            case Leaving.DRAINING:
                return self._wait_for_merges(conditions, self._drain_deadline(conditions), math.inf)
            case Leaving.MERGING:
                return self._wait_for_merges(conditions, self._exits_at, self._patience_seconds)
            case Leaving.UPLOADING:
                return self._wait_for_upload(conditions)
        return []

    def _report_finish(self, conditions: Conditions) -> Outgoing:
        outgoing: Outgoing = []
        for report in self._state.final_messages():
            outgoing += [*self._file_messages(), *self.upload.next_parts(), WithPayload(report)]
            if conditions.is_uploading:
                # This copy overtakes a long upload, during which the syncer would take the learner for idle and end the
                # run without it. The final merges then wait for updates that are queued after the auxiliary state.
                outgoing.append(replace(self._state.report(), is_ahead=True))
        return outgoing

    def _drain_deadline(self, conditions: Conditions) -> float:
        state = self._state
        is_awaited = state.suspended_until is not None and conditions.now < state.suspended_until
        if is_awaited and state.link.is_up and not conditions.is_signalled:
            # No SIGKILL follows `hf-diloco stop`, so the time does not count while the syncer waits for this learner.
            self._began_at = conditions.now
            return math.inf
        return self._began_at + self._drain_seconds

    def _wait_for_merges(self, conditions: Conditions, ends_at: float, patience_seconds: float) -> Outgoing:
        """Request the last merges. Give up at ``ends_at``, or if no update has moved for ``patience_seconds``."""
        state, now = self._state, conditions.now
        if state.has_work or state.num_cuts or conditions.is_uploading:
            self._moved_at = now
        self.deadline = min(ends_at, self._moved_at + patience_seconds)
        if self.awaits_merges and now < self.deadline:
            announced_end = ends_at if ends_at < math.inf else state.suspended_until or now
            return self._announce(min(announced_end - now, patience_seconds))
        state.transition(LeavingEvent.WAIT_ENDS)
        self._began_at = now
        return self._file_messages() if state.leaving is Leaving.UPLOADING and state.has_trained else []

    def _wait_for_upload(self, conditions: Conditions) -> Outgoing:
        if not self._state.has_trained:
            self._state.transition(LeavingEvent.WAIT_ENDS)
            return []

        # Without an announcement on a new connection, the syncer would take this learner for one that trains.
        outgoing = self._announce() if self.upload.num_attempts and not self.upload.is_complete else []
        outgoing += self.upload.next_parts(_MAX_PARTS_IN_FLIGHT)
        self.deadline = self._upload_deadline(conditions)
        if self.upload.is_complete or conditions.now >= self.deadline or self._has_lost_syncer(conditions.now):
            self._state.transition(LeavingEvent.WAIT_ENDS)
        return outgoing

    def _upload_deadline(self, conditions: Conditions) -> float:
        """Allow large tensors all the time there is. The run has recent values of small ones, which get little."""
        state = self._state
        if not self.upload.is_large:
            # With unmerged steps, the upload is queued behind updates for which no time was left.
            return self._began_at if state.unmerged_steps() else self._began_at + self.goodbye_seconds
        if conditions.is_signalled:
            return self._exits_at
        if state.suspended_until is not None:
            return state.suspended_until - PREEMPTED_GOODBYE_SECONDS
        return self._exits_at if self.goodbye.preempted else math.inf

    def _has_lost_syncer(self, now: float) -> bool:
        link = self._state.link
        if self._state.fatal is not None or self.upload.num_attempts > _MAX_UPLOAD_ATTEMPTS:
            return True
        may_reconnect = self.upload.is_large and now < link.down_since + self.stall_seconds
        return not link.is_up and not may_reconnect

    def _announce(self, seconds: float = 0.0) -> Outgoing:
        return list(self._state.final_messages(self.goodbye.reason, preempted=self.goodbye.preempted, seconds=seconds))

    def _file_messages(self) -> Outgoing:
        return [WithPayload(ms.SupplyFile(name=name), content) for name, content in self.files.items()]
