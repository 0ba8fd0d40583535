"""Thread-safe wrapper around :class:`~hf_diloco.data.leases.cursor.DataCursor`."""

import threading
from collections.abc import Callable, Sequence
from typing import Any

from hf_diloco import timebase as time
from hf_diloco.core.spans import Spans
from hf_diloco.data.leases.cursor import DataCursor, FindBad
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.data_records import Allotment, DataFault, FileEnd, Need
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.protocol.learner.step_examples import StepRead

_CONFIRM_SECONDS = 3.0  # longest wait for the syncer to confirm an announcement


class DataClient:
    """Requests training data from the syncer and reports which examples were read. Only announcements block.

    Args:
        cursor: Tracks the data that is assigned to this learner.
        progress: Tracks this learner's steps and merges.
        lock: The lock shared with ``Exchange``. It is held while sending, to keep messages in order after ``Hello``.
        send: A function that queues a message for the syncer.
    """

    def __init__(
        self, cursor: DataCursor, progress: LearnerState, lock: threading.Condition, send: Callable[[ms.Message], None]
    ) -> None:
        self.cursor = cursor
        self._progress = progress
        self._lock = lock
        self._send = send
        self._unanswered: ms.DataLease | None = None  # the latest lease when a wait for the next one timed out

    def allot(self, count: int, num_queued: int, find_bad: FindBad | None = None) -> Allotment:
        """Reserve up to ``count`` of the examples assigned to this learner, and request more if they run low."""
        cursor = self.cursor
        progress = self._progress
        with self._lock:
            if cursor.lease is not None and len(cursor.lease.readers) > 1:  # leave surplus data to other learners
                count = min(count, self._steps_left * cursor.spec.step_size - num_queued)
            if cursor.spec.can_regroup:  # a generation that is cut short has to be padded
                count += -count % cursor.spec.generation_size
            allotment = cursor.allot(count, find_bad=find_bad, is_linked=progress.link.is_up)
            self._request()
        return allotment

    def record_schedule_step(self, schedule_step: int) -> None:
        """Record the step of the scheduler; see :meth:`DataCursor.record_schedule_step`."""
        with self._lock:
            self.cursor.record_schedule_step(schedule_step)

    def record_division(self, *, divides_batch: bool) -> None:
        """Record whether the device batch can be divided, which the next report tells the syncer."""
        with self._lock:
            self._progress.record_division(divides_batch=divides_batch)

    def allot_files(self, starved: Sequence[Need]) -> Allotment:
        """Take the new windows of all readers, and request more if they run low."""
        with self._lock:
            allotment = self.cursor.allot_files(starved, is_linked=self._progress.link.is_up)
            self._request()
        return allotment

    def end_files(self, ends: Sequence[FileEnd]) -> None:
        """Record where files have ended; see :meth:`DataCursor.end_files`."""
        with self._lock:
            self.cursor.end_files(ends)

    def watched(self, spans: Spans | None = None) -> Spans:
        """Return the positions that must be announced; see :meth:`DataCursor.watched`."""
        with self._lock:
            return self.cursor.watched(spans)

    def announce(self, fault: DataFault) -> None:
        """Send an attempt or a failure to the syncer. If the process may end next, wait briefly for the receipt."""
        with self._lock:
            self.cursor.announce(fault)
            self._request()
            if fault.is_fatal:
                self._wait_for_receipt()

    def announce_part_failure(self, *, fails_on_parts: bool) -> None:
        """Tell the syncer whether the script fails on a part of its device batch, and wait briefly for the receipt."""
        with self._lock:
            self.cursor.announce_part_failure(fails_on_parts=fails_on_parts)
            self._request()
            self._wait_for_receipt()

    def _wait_for_receipt(self) -> None:
        deadline = time.monotonic() + _CONFIRM_SECONDS
        is_answering = self.cursor.lease is not self._unanswered
        while is_answering and self._progress.link.is_up and not self.cursor.is_confirmed:
            if (seconds := deadline - time.monotonic()) <= 0:
                self._unanswered = self.cursor.lease
                return
            self._lock.wait(seconds)
            if self.cursor.has_news:
                self._request()

    def poll(self) -> bool:
        """Return whether this learner has data left to read, and request more from the syncer if it does not."""
        with self._lock:
            if self.cursor.has_data(is_linked=self._progress.link.is_up):
                return True
            self._request()
            return False

    def read(self, spans: Spans, *, is_step: bool = True, growth: float = 1.0, **details: Any) -> None:
        """Record the examples read in a step; see :meth:`DataCursor.read`."""
        with self._lock:
            has_attempt = self.cursor.has_attempt
            self.cursor.read(spans, is_step=is_step, **details)
            if is_step:
                self._progress.counters.record_read(StepRead.of(spans, self.cursor.spec)._replace(growth=growth))
            if has_attempt:  # so that a later failure is not blamed on this step
                self.report()

    def report(self, *, is_last: bool = False) -> None:
        """Notify the syncer of the examples that were read since the last report."""
        with self._lock:
            if self._progress.link.is_up and (report := self.cursor.report(is_last=is_last)):
                self._send(report)

    @property
    def _steps_left(self) -> int:
        return max(self._progress.clock.total_steps - self._progress.clock.global_step, 1)

    def _request(self) -> None:
        if self._progress.link.is_up and (request := self.cursor.request(self._progress, time.monotonic())):
            self._send(request)
