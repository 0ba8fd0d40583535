"""Queue of pending link events."""

import queue
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from hf_diloco.errors import MessageError
from hf_diloco.links.base import LinkEvent, LinkUp, Received
from hf_diloco.links.transports import Arrival
from hf_diloco.protocol.link_meter import with_arrival
from hf_diloco.protocol.message_json import from_wire

_MAX_MESSAGES = 10_000  # per connection
_MAX_BYTES = 64 << 20  # of JSON per connection; the transports limit payloads


class Inbox:
    """A queue of link events that limits the number and total size of the pending messages of each connection."""

    def __init__(self) -> None:
        self._events: queue.Queue[tuple[int, LinkEvent, int]] = queue.Queue()
        self._lock = threading.Lock()
        self.known: dict[int, int] = {}  # per learner, the last connection whose LinkUp was consumed
        self._num_messages: Counter[int] = Counter()
        self._num_bytes: Counter[int] = Counter()

    def put(self, number: int, event: LinkEvent, num_bytes: int = 0) -> bool:
        """Queue an event for connection ``number``. Return False if its queue limit would be exceeded."""
        if isinstance(event, Received):
            with self._lock:
                if self._num_messages[number] >= _MAX_MESSAGES or self._num_bytes[number] + num_bytes > _MAX_BYTES:
                    return False
                self._num_messages[number] += 1
                self._num_bytes[number] += num_bytes
        self._events.put((number, event, num_bytes))
        return True

    def get(self, timeout_seconds: float) -> LinkEvent | None:
        try:
            number, event, num_bytes = self._events.get(timeout=max(0.0, timeout_seconds))
        except queue.Empty:
            return None
        if isinstance(event, Received):
            with self._lock:
                self._num_messages[number] -= 1
                self._num_bytes[number] -= num_bytes
                if not self._num_messages[number]:
                    del self._num_messages[number], self._num_bytes[number]
        elif isinstance(event, LinkUp):
            self.known[event.learner_id] = number
        return event

    def clear(self) -> None:
        """Discard all events and their payloads."""
        while self.get(0.0):
            pass


def decode(learner_id: int, arrival: Arrival) -> Received:
    """Decode and validate a raw message. If it is invalid, release its payload and raise `MessageError`."""
    try:
        message = with_arrival(from_wire(arrival.document), time.monotonic())
        return LentReceived(learner_id, message, arrival.payload, [arrival.release])
    except MessageError:
        arrival.release()
        raise


@dataclass(frozen=True)
class LentReceived(Received):
    """A received message that frees its payload the first time ``release`` is called."""

    _once: list[Callable[[], object]] = field(default_factory=list, compare=False, repr=False)

    def release(self) -> None:
        try:
            release = self._once.pop()  # atomic, so only one caller gets it
        except IndexError:
            return
        release()
