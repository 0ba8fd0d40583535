"""In-process connections for learners that run as threads, with the same guarantees as network connections.

This module does not start background threads, so a dropped connection is only restored when the learner next calls
``receive``.
"""

import json
import threading

import torch
from torch import Tensor

from hf_diloco.errors import LearnerRefusedError
from hf_diloco.links.base import LinkDown, LinkEvent, LinkUp, Received
from hf_diloco.links.inbox import LentReceived
from hf_diloco.protocol.message_json import from_wire, to_wire
from hf_diloco.protocol.messages import Message

_POISON = 0xA5  # overwrites released payloads, to expose any later read


class Arrivals:
    """The event queue of one endpoint. Callers must hold the ``changed`` lock."""

    def __init__(self, changed: threading.Condition) -> None:
        self._changed = changed
        self._events: list[LinkEvent] = []

    def put(self, event: LinkEvent) -> None:
        self._events.append(event)
        self._changed.notify_all()

    def get(self, timeout_seconds: float) -> LinkEvent | None:
        return self._events.pop(0) if self._changed.wait_for(lambda: self._events, timeout_seconds) else None

    def lose(self, learner_id: int) -> None:
        """Drop the undelivered events of this learner's connection."""
        self._events = [
            event for event in self._events if not (isinstance(event, Received) and event.learner_id == learner_id)
        ]

    def clear(self) -> None:
        self._events.clear()

    def has_down(self, learner_id: int) -> bool:
        """Return whether the queue contains a `LinkDown` event for the given learner."""
        return any(isinstance(event, LinkDown) and event.learner_id == learner_id for event in self._events)


class InProcessHub:
    """The syncer's side of in-process connections. ``connect`` creates the learner's side.

    Calling ``open`` after ``close`` simulates a restarted syncer, to which open learner links reconnect.
    """

    def __init__(self) -> None:
        self.address = "in-process"
        self._changed = threading.Condition(threading.RLock())
        self._arrivals = self._new_arrivals()
        self._is_open = False
        self._ends: list[InProcessLearnerLink] = []  # opened and not closed
        self._up: dict[int, InProcessLearnerLink] = {}
        self._known: set[int] = set()  # learners whose LinkUp the syncer has received

    def connect(self, learner_id: int, incarnation: str = "0") -> InProcessLearnerLink:
        """Create an unopened learner endpoint."""
        return InProcessLearnerLink(self, learner_id, incarnation)

    def open(self) -> None:
        """Start accepting connections, and discard messages that were sent to a previous syncer."""
        with self._changed:
            self._arrivals.clear()
            self._is_open = True
            for end in list(self._ends):
                self._bring_up(end)

    def send(self, learner_ids: list[int], message: Message, payload: Tensor | None = None) -> None:
        with self._changed:
            for learner_id in learner_ids:
                if learner_id in self._known and learner_id in self._up:
                    self._carry(learner_id, message, payload, up=False)

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        with self._changed:
            event = self._arrivals.get(timeout_seconds)
            if isinstance(event, LinkUp) and not self._arrivals.has_down(event.learner_id):
                self._known.add(event.learner_id)
            elif isinstance(event, LinkDown):
                self._known.discard(event.learner_id)
            return event

    def drop(self, learner_id: int, reason: str) -> None:
        with self._changed:
            self._take_down(learner_id, reason)

    def close(self, *, drain_seconds: float = 0.0) -> None:
        """Close all connections. Messages that were already sent are still delivered."""
        with self._changed:
            self._is_open = False
            for learner_id in list(self._up):
                self._take_down(learner_id, "the syncer closed its links", lose=False)

    # Shared by both endpoints

    def _new_arrivals(self) -> Arrivals:
        return Arrivals(self._changed)

    def _carry(self, learner_id: int, message: Message, payload: Tensor | None, *, up: bool) -> None:
        """Deliver a message to the other endpoint, serializing it as JSON and copying its payload."""
        received = LentReceived(learner_id, from_wire(json.loads(json.dumps(to_wire(message)))))
        if payload is not None:
            assert (payload.dtype, payload.dim()) == (torch.uint8, 1)
            copy = payload.clone()
            received = LentReceived(learner_id, received.message, copy, [lambda: copy.fill_(_POISON)])
        (self._arrivals if up else self._up[learner_id]._arrivals).put(received)

    def _bring_up(self, end: InProcessLearnerLink) -> None:
        learner_id = end.learner_id
        if end not in self._ends or self._up.get(learner_id) is end:
            return
        if not self._is_open:
            end._error = "the syncer does not listen"
            return
        if other := self._up.get(learner_id):
            if other._incarnation != end._incarnation:
                self._ends.remove(end)
                error = LearnerRefusedError(
                    f"learner id {learner_id} is already in use in this process; "
                    "give each learner its own HF_DILOCO_LEARNER_ID"
                )
                end._arrivals.put(LinkDown(learner_id, str(error), fatal=error))
                return
            self._take_down(learner_id, "fenced by a new link of the same learner")
        self._up[learner_id] = end
        end._error = None
        self._arrivals.put(LinkUp(learner_id))
        end._arrivals.put(LinkUp(learner_id))

    def _take_down(self, learner_id: int, reason: str, lose: bool = True) -> None:
        if (end := self._up.pop(learner_id, None)) is None:
            return
        for arrivals in (self._arrivals, end._arrivals):
            if lose:
                arrivals.lose(learner_id)
            arrivals.put(LinkDown(learner_id, reason))
        self._known.discard(learner_id)
        end._knows_up = False
        end._error = reason


class InProcessLearnerLink:
    """The learner's endpoint, created by :meth:`InProcessHub.connect`."""

    def __init__(self, hub: InProcessHub, learner_id: int, incarnation: str) -> None:
        self.learner_id = learner_id
        self._incarnation = incarnation
        self._hub = hub
        self._arrivals = hub._new_arrivals()
        self._knows_up = False  # the current connection's LinkUp was received, so messages can be sent
        self._error: str | None = None

    def open(self) -> None:
        """Connect now, or when the hub opens."""
        with self._hub._changed:
            if self not in self._hub._ends:
                self._hub._ends.append(self)
            self._hub._bring_up(self)

    def send(self, message: Message, payload: Tensor | None = None) -> None:
        with self._hub._changed:
            if self._knows_up and self._hub._up.get(self.learner_id) is self:
                self._hub._carry(self.learner_id, message, payload, up=True)

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        with self._hub._changed:
            event = self._arrivals.get(0.0)
            if event is None:
                self._hub._bring_up(self)
                event = self._arrivals.get(timeout_seconds)
            if isinstance(event, LinkUp):
                self._knows_up = not self._arrivals.has_down(self.learner_id)
            return event

    def queued_bytes(self) -> int:
        return 0

    def last_error(self) -> str | None:
        return self._error

    def close(self, *, drain_seconds: float = 0.0) -> None:
        """Disconnect. Messages that were already sent are still delivered."""
        hub = self._hub
        with hub._changed:
            if self in hub._ends:
                hub._ends.remove(self)
            if hub._up.get(self.learner_id) is self:
                hub._take_down(self.learner_id, "the learner closed its link", lose=False)
