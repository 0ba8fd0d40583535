"""Thread-safe wrapper around :class:`~hf_diloco.core.data_cursor.DataCursor`."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import Any

from hf_diloco.core import messages as ms
from hf_diloco.core.data_cursor import DataCursor
from hf_diloco.core.data_records import Allotment
from hf_diloco.core.progress import Progress
from hf_diloco.core.spans import Spans


class DataClient:
    """Non-blocking client that requests ranges of training data from the syncer and reports which examples were read.

    Args:
        cursor: Tracks the data that is assigned to this learner.
        progress: Tracks this learner's steps and merges.
        lock: The lock shared with ``Exchange``. It is held while sending, to keep messages in order after ``Hello``.
        send: A function that queues a message for the syncer.
    """

    def __init__(
        self, cursor: DataCursor, progress: Progress, lock: threading.Condition, send: Callable[[ms.Message], None]
    ) -> None:
        self.cursor = cursor
        self._progress = progress
        self._lock = lock
        self._send = send

    def allot(self, count: int, num_queued: int, warmup_steps: int) -> Allotment:
        """Reserve up to ``count`` of the examples assigned to this learner, and request more if they run low."""
        cursor = self.cursor
        progress = self._progress
        with self._lock:
            if cursor.lease is not None and len(cursor.lease.readers) > 1:  # leave surplus data to other learners
                count = min(count, self._steps_left * cursor.spec.step_size - num_queued)
            allotment = cursor.allot(
                count, is_linked=progress.linked, global_step=progress.clock.global_step, warmup_steps=warmup_steps
            )
            self._request()
        return allotment

    def poll(self) -> bool:
        """Return whether this learner has data left to read, and request more from the syncer if it does not."""
        with self._lock:
            if self.cursor.has_data(is_linked=self._progress.linked):
                return True
            self._request()
            return False

    def read(self, spans: Spans, **details: Any) -> None:
        """Record the examples read in a step; see :meth:`DataCursor.read`."""
        with self._lock:
            self.cursor.read(spans, **details)

    def report(self, *, is_last: bool = False) -> None:
        """Notify the syncer of the examples that were read since the last report."""
        with self._lock:
            if self._progress.linked and (report := self.cursor.report(is_last=is_last)):
                self._send(report)

    @property
    def _steps_left(self) -> int:
        return max(self._progress.clock.total_steps - self._progress.clock.global_step, 1)

    def _request(self) -> None:
        if self._progress.linked and (request := self.cursor.request(self._progress, time.monotonic())):
            self._send(request)
