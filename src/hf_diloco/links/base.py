"""The interface through which learners and the syncer exchange messages.

A link connects one learner to the syncer. Both ends send :mod:`~hf_diloco.protocol.messages` with an optional payload
(one uint8 CPU tensor), and ``send`` never blocks on the network. A link may disconnect at any time and then reconnects
automatically. Messages that were in transit are lost, so callers must be able to recover from that.

Messages with a payload (even an empty one) arrive in order, but messages without a payload may overtake them. A message
is delivered at most once, and only on the connection it was sent on. The network links and the in-process links in
``tests/support/in_process.py`` pass the same contract tests.
"""

from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from hf_diloco.protocol.messages import Message


@dataclass(frozen=True)
class LinkUp:
    """Signals that the link to a learner is connected. The learner's first message will be a `Hello`."""

    learner_id: int


@dataclass(frozen=True)
class LinkDown:
    """Signals that the link is disconnected. It reconnects automatically unless ``fatal`` is set."""

    learner_id: int
    reason: str
    fatal: Exception | None = None  # only at the learner's end, such as an AuthenticationError
    is_starting: bool = False  # the link stays down, but the syncer has answered that it is loading its run


@dataclass(frozen=True)
class Received:
    """A received message. The receiver may use ``payload`` until it calls ``release``."""

    learner_id: int
    message: Message
    payload: Tensor | None = None

    def release(self) -> None:
        """Allow the payload memory to be reused. Thread-safe and idempotent."""


LinkEvent = LinkUp | LinkDown | Received


class LearnerLink(Protocol):
    """Learner-side interface of the connection to the syncer."""

    def open(self) -> None:
        """Start connecting in the background. ``receive`` reports success as :class:`LinkUp`."""

    def send(self, message: Message, payload: Tensor | None = None) -> None:
        """Queue a message with a copy of its payload. Messages are silently dropped while the link is down."""

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        """Return the next event, or None after ``timeout_seconds``."""

    def queued_bytes(self) -> int:
        """Return the total size of the payloads that are queued but not yet delivered."""

    def last_error(self) -> str | None:
        """Return the latest connection error, or None if there has been none since the link was last up."""

    def close(self, *, drain_seconds: float = 0.0) -> None:
        """Flush queued messages for up to ``drain_seconds``, then disconnect and release resources. Idempotent."""


class SyncerLinks(Protocol):
    """Syncer-side interface of the connections to all learners."""

    address: str  # "host:port" for learners to connect to

    def open(self) -> None:
        """Start listening, and block until learners can connect."""

    def send(self, learner_ids: list[int], message: Message, payload: Tensor | None = None) -> None:
        """Queue a message for each listed learner that is connected. The payload is copied before this returns."""

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        """Return the next event from any learner, or None after ``timeout_seconds``."""

    def drop(self, learner_id: int, reason: str) -> None:
        """Disconnect a learner and emit ``LinkDown``. The learner may reconnect."""

    def close(self, *, drain_seconds: float = 0.0) -> None:
        """Flush queued messages for up to ``drain_seconds``, then disconnect and release resources. Idempotent."""
