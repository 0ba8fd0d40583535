"""The seam between the protocol and the world.

A link joins one learner to the syncer. Both ends send :mod:`~hf_diloco.core.messages` with an optional payload
(one uint8 CPU tensor) and never wait for the network in ``send``. A link may go down at any moment: what was on
its way is lost, and the link comes back by itself. Everything above must live with that; nothing below hides it.

Messages with a payload (an empty tensor counts) arrive in order; messages without may overtake them. Nothing is
delivered twice within one link, and nothing of an old link is delivered on a new one.

The two ends of a link between processes (``links.learner_end``, ``links.syncer_end``) implement this; so do links
inside one process, with which tests run (``tests/in_process.py``). Both pass the same contract tests.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from hf_diloco.core.messages import Message


@dataclass(frozen=True)
class LinkUp:
    """A link to this learner is up (again); it begins with a Hello."""

    learner_id: int


@dataclass(frozen=True)
class LinkDown:
    """The link is gone. It comes back by itself unless ``fatal``."""

    learner_id: int
    reason: str
    fatal: Exception | None = None  # learner's end only: it will never come back, and why (AuthenticationError, ...)


@dataclass(frozen=True)
class Received:
    """A message arrived.

    ``payload`` belongs to the receiver until it calls ``release``: the memory is shared with the process that
    received it and is reused afterwards. ``release`` may be called from any thread and more than once.
    """

    learner_id: int
    message: Message
    payload: Tensor | None = None

    def release(self) -> None:
        """The payload has been used; its memory may be reused."""


LinkEvent = LinkUp | LinkDown | Received


class LearnerLink(Protocol):
    """The learner's end of its one link."""

    def open(self) -> None:
        """Start linking, in the background. Returns at once; success shows as :class:`LinkUp` in ``receive``."""

    def send(self, message: Message, payload: Tensor | None = None) -> None:
        """Queue a message. The payload is copied before this returns. Dropped silently while the link is down."""

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        """The next event, or None after ``timeout_seconds``."""

    def queued_bytes(self) -> int:
        """Return the size of the payloads that ``send`` accepted and has not delivered yet."""

    def last_error(self) -> str | None:
        """Why the last attempt to link failed, for messages to people; None if none failed since it was last up."""

    def close(self, *, drain_seconds: float = 0.0) -> None:
        """Send what is queued for at most ``drain_seconds``, then end the link and all it started. Idempotent."""


class SyncerLinks(Protocol):
    """The syncer's ends of all links."""

    address: str  # "host:port" that learners may use

    def open(self) -> None:
        """Start to listen. Returns when learners can link."""

    def send(self, learner_ids: list[int], message: Message, payload: Tensor | None = None) -> None:
        """Queue one message for several learners; the payload is copied once, before this returns.

        Dropped silently for learners whose link is down.
        """

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        """The next event of any link, or None after ``timeout_seconds``."""

    def drop(self, learner_id: int, reason: str) -> None:
        """End this learner's link (it may come back); ``LinkDown`` follows."""

    def close(self, *, drain_seconds: float = 0.0) -> None:
        """Send what is queued for at most ``drain_seconds``, then end all links and all child processes. Idempotent."""
