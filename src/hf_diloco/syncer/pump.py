"""Receives the coordinator's network events and separates learner events from shard events."""

from collections import deque
from collections.abc import Callable
from dataclasses import replace

from hf_diloco.links.base import LinkEvent, LinkUp, Received
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.shards import FIRST_SHARD_LINK_ID
from hf_diloco.syncer.guarded_links import GuardedLinks
from hf_diloco.syncer.shards.remote import RemoteShards

_WAIT_POLL_SECONDS = 0.02
_REPORTS = (ms.Progress, ms.DataReport, ms.Alive)


class EventPump:
    """Receives network events, returning learner events to the caller and dispatching shard events to ``shards``."""

    def __init__(self, links: GuardedLinks, shards: RemoteShards, keep_alive: Callable[[], object]) -> None:
        self.shards = shards
        self._links = links
        self._keep_alive = keep_alive
        self._deferred: deque[LinkEvent] = deque()

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        """Return the next event from a learner, waiting for one network event if none is queued.

        Returns ``None`` on timeout, or if the event came from a syncer shard and was passed to ``self.shards``.
        """
        if not self._deferred:
            return self._receive(timeout_seconds)
        event = self._deferred.popleft()
        if isinstance(event, LinkUp):
            self._links.num_unhandled[event.learner_id] -= 1
        return event

    def wait(self, is_done: Callable[[], bool]) -> None:
        """Handle shard events until ``is_done`` returns True. Learner events are queued for :meth:`receive`."""
        while not is_done():
            self._keep_alive()
            if (event := self._receive(_WAIT_POLL_SECONDS)) is not None:
                self._defer(event)

    def _receive(self, timeout_seconds: float) -> LinkEvent | None:
        self.shards.warn_if_missing()
        event = self._links.receive(timeout_seconds)
        if event is None or event.learner_id < FIRST_SHARD_LINK_ID:
            return event
        self.shards.handle(event)
        return None

    def _defer(self, event: LinkEvent) -> None:
        if isinstance(event, LinkUp):
            self._links.num_unhandled[event.learner_id] += 1
        elif isinstance(event, Received):
            event = self._coalesce(event)
        self._deferred.append(event)

    def _coalesce(self, event: Received) -> Received:
        """Combine a report with the previous queued report of the same learner and type, if no event separates them.

        This keeps the queue bounded, because learners continue to send reports at every step while the syncer waits.
        """
        for index in reversed(range(len(self._deferred))):
            earlier = self._deferred[index]
            if earlier.learner_id != event.learner_id:
                continue
            if not isinstance(earlier, Received) or type(earlier.message) not in _REPORTS:
                break
            if type(earlier.message) is type(event.message):
                if (message := _combined(earlier.message, event.message)) is None:
                    break
                del self._deferred[index]
                earlier.release()
                event.release()
                return Received(event.learner_id, message)
        return event


def _combined(earlier: ms.Message, later: ms.Message) -> ms.Message | None:
    if isinstance(earlier, ms.Alive) and earlier.begins_evaluation:
        return earlier
    if not isinstance(earlier, ms.DataReport) or not isinstance(later, ms.DataReport):
        return later  # progress is cumulative
    if (
        earlier.held is not None
        or earlier.is_settled
        or later.first_record != earlier.first_record + len(earlier.steps)
    ):
        return None
    epoch_ends = max(earlier.epoch_ends, later.epoch_ends, key=len)
    return replace(later, first_record=earlier.first_record, steps=earlier.steps + later.steps, epoch_ends=epoch_ends)
