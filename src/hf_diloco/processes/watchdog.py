"""Detects a hung learner from its guard process, which keeps running whatever blocks the learner's interpreter."""

import time

from hf_diloco.processes import lifecycle, tree
from hf_diloco.processes.activity import StallTimer, Usage, usage_of

_PAUSE_FACTOR = 3  # the timeout is at least this multiple of the longest pause that the learner has recovered from
_WORK_SECONDS = 120.0  # over which work is averaged for the syncer, which suspects a hang after 300 s
_DUMP_SECONDS = 0.25  # for each rank, so that their stacks are not interleaved


class Watchdog:
    """Watches the ranks that have started a `hf_diloco.processes.heartbeat.Heartbeat`.

    A learner hangs if none of its ranks sends a heartbeat and its processes neither compute nor move data. One working
    process is enough, because the others may be waiting for it to load a batch, compile a kernel or save a checkpoint.
    The watchdog sends a heartbeat for such a process, which rank 0 passes on to the syncer.
    An endless loop that keeps Python busy counts as progress, so it is not detected.

    Args:
        events: The path of the lifecycle file.
    """

    def __init__(self, events: str) -> None:
        self._events = events
        self._last_beat = 0
        self._ranks: dict[int, float] = {}  # the timeout that each has asked for, by process id
        self._timer: StallTimer | None = None
        self._work_timer = StallTimer(_WORK_SECONDS, self._measure, on_progress=self._announce_work)

    def finds_hang(self, now: float) -> bool:
        """Return whether the learner has made no progress for its hang timeout."""
        if (beat := lifecycle.last_beat(self._events)) != self._last_beat:
            self._last_beat = beat
            self._on_beat()
        if self._ranks:
            self._work_timer.has_expired(now)
        if self._timer is None or not self._timer.has_expired(now):
            return False
        self._ranks = lifecycle.watched(lifecycle.read(self._events))  # two changes may have had the same timestamp
        return any(self._ranks[pid] for pid in self._live_ranks())

    def report(self) -> None:
        """Record the hang, and make each rank write the stacks of its threads to its standard error."""
        lifecycle.report_hang(self._events)
        for pid in self._live_ranks():
            tree.send(lifecycle.stack_signal(), [pid])
            time.sleep(_DUMP_SECONDS)

    def describe(self) -> str:
        """Return the message that precedes the stacks in the log."""
        assert self._timer is not None
        return (
            f"This learner hangs: it has made no progress for {self._timer.timeout_seconds:.0f} s, and will be killed. "
            "If the script is meant to wait that long, raise HF_DILOCO_HANG_TIMEOUT_SECONDS, or set it to 0. The "
            f"stacks of its training processes ({', '.join(map(str, self._live_ranks()))}) follow."
        )

    def _announce_work(self) -> None:
        lifecycle.beat(self._events)
        # This beat must not restart the hang timeout, or a short burst of work every few minutes would hide a hang.
        self._last_beat = lifecycle.last_beat(self._events)

    def _on_beat(self) -> None:
        self._ranks = lifecycle.watched(lifecycle.read(self._events))
        timeout_seconds = max(self._ranks.values(), default=0.0)
        self._work_timer.timeout_seconds = min(timeout_seconds, _WORK_SECONDS) or _WORK_SECONDS
        self._work_timer.reset()
        if not timeout_seconds:
            self._timer = None
        elif self._timer is None:
            self._timer = StallTimer(timeout_seconds, self._measure)
        else:
            self._timer.timeout_seconds = max(self._timer.timeout_seconds, _PAUSE_FACTOR * self._timer.stalled_seconds)
            self._timer.reset()

    def _live_ranks(self) -> list[int]:
        return sorted(self._ranks.keys() & tree.descendants())

    def _measure(self) -> Usage:
        return usage_of(tree.descendants(), spinning=self._ranks)
