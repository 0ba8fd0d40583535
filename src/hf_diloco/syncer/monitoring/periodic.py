"""Decides when a status is printed to a file or pipe, and which of its lines."""

import math
import time

from hf_diloco.storage.status_file import OVER, Status
from hf_diloco.syncer.monitoring.formatting import brief_lines, complete_lines, wrap_lines

_MIN_INTERVAL_SECONDS = 5.0
_MAX_INTERVAL_SECONDS = 900.0
_INTERVAL_FRACTION = 0.2  # of the time since the start


class PeriodicStatus:
    """Prints less often over time, but promptly when it changes state or a learner connects or disconnects."""

    def __init__(self) -> None:
        self._started_at = time.monotonic()
        self._printed_at = -math.inf
        self._situation: object = None
        self._lines: list[str] = []

    def due(self, status: Status) -> list[str]:
        """Return the lines to print now, if any. Lines that have not changed are left out, except for the first."""
        if status.state in OVER:  # the complete status follows
            return []
        now = time.monotonic()
        connected = [learner.is_connected for learner in status.learners]
        waits = status.learners_here, status.unavailable_shards, len(status.wait_notes)
        situation = status.state, waits, not status.mirror_error, connected
        interval = min(_INTERVAL_FRACTION * (now - self._started_at), _MAX_INTERVAL_SECONDS)
        if now - self._printed_at < max(interval if situation == self._situation else 0, _MIN_INTERVAL_SECONDS):
            return []
        earlier, self._lines = self._lines, brief_lines(status)
        self._printed_at, self._situation = now, situation
        first, *others = self._lines
        return [] if self._lines == earlier else wrap_lines([first, *(line for line in others if line not in earlier)])

    def complete(self, status: Status) -> list[str]:
        """Return the whole status, unless it has just been printed."""
        earlier, self._lines = self._lines, complete_lines(status)
        self._printed_at = time.monotonic()
        return [] if self._lines == earlier else wrap_lines(self._lines)
