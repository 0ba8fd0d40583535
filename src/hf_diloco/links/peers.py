"""Syncer-side registry of connected learners and shards, shared by both transports."""

import itertools
import logging
import secrets
import threading
import time
from collections.abc import Callable
from typing import Any

from hf_diloco.errors import MessageError
from hf_diloco.links.base import LinkDown, LinkUp
from hf_diloco.links.inbox import Inbox, decode
from hf_diloco.links.transports import Arrival, Ending
from hf_diloco.protocol.shards import peer_name, peer_role

logger = logging.getLogger(__name__)

NOT_READY = Ending("the syncer is not ready")  # The peer tries again.
_MAX_PEERS = 1024
_MAX_NAME_CHARACTERS = 200
_REPEAT_WARNING_SECONDS = 10.0
_REQUEST_TYPES = {"learner_id": int, "incarnation": str, "host": str}


class Peer:
    """An accepted connection from a learner or shard. The `stop` callback closes it and must not block."""

    def __init__(self, number: int, request: dict[str, Any], address: str, stop: Callable[[Peer, str], None]) -> None:
        self.number = number
        self.learner_id: int = request["learner_id"]
        self.role = peer_role(self.learner_id)
        self.incarnation: str = request["incarnation"]
        host = "".join(character for character in request["host"] if character.isprintable())  # it is logged
        self.host = f"{host[:_MAX_NAME_CHARACTERS]} ({address})"
        self.token = secrets.token_hex(16)  # ties data streams to this connection
        self.stop = stop
        self.is_up = self.is_over = False


class Peers:
    """Tracks the syncer's connections (at most one per learner id) and queues their link events.

    The `changed` condition variable is notified whenever a connection closes. The transports also use it as the lock
    for their own state.
    """

    def __init__(self) -> None:
        self.inbox = Inbox()
        self.changed = threading.Condition(threading.RLock())
        self.is_closed = False
        self._numbers = itertools.count(1)
        self._current: dict[int, Peer] = {}
        self._last_refusal = ("", 0.0)  # text and time

    def admit(self, request: dict[str, Any], address: str, stop: Callable[[Peer, str], None]) -> Peer | Ending:
        """Register a new connection and return its `Peer`, or return an `Ending` if the connection is refused.

        An earlier connection from the same learner process is closed.
        """
        with self.changed:
            if refusal := self._check(request):
                return self.refuse(request, address, refusal)
            if previous := self._current.get(request["learner_id"]):
                self.end(previous, f"replaced by a new connection from the same {previous.role}")
            peer = self._current[request["learner_id"]] = Peer(next(self._numbers), request, address, stop)
            return peer

    def _check(self, request: dict[str, Any]) -> Ending | None:
        is_typed = all(type(request.get(name)) is kind for name, kind in _REQUEST_TYPES.items())
        if not is_typed or not 0 <= request["learner_id"] < 2**31 or len(request["incarnation"]) > _MAX_NAME_CHARACTERS:
            return Ending("the learner's request is malformed")
        if len(self._current) >= _MAX_PEERS:
            return Ending(f"the syncer has reached its limit of {_MAX_PEERS} connections")
        if self.is_closed:
            return NOT_READY
        other = self._current.get(request["learner_id"])
        if other is None or other.incarnation == request["incarnation"]:
            return None
        if other.role == "shard":
            text = f"{peer_name(other.learner_id)} is already running on {other.host}; give each shard its own --index"
            return Ending(text, "in_use")
        text = f"learner id {other.learner_id} is already in use by {other.host}"
        remedy = (
            "give each learner its own HF_DILOCO_LEARNER_ID. If ids are assigned and this machine's disk is a clone, "
            "delete its directory runs/joined-*"
        )
        return Ending(f"{text}; {remedy}", "in_use")

    def refuse(self, request: dict[str, Any], address: str, refusal: Ending) -> Ending:
        """Log and return the reason for refusing a connection. Repeated warnings are rate-limited."""
        link_id = request.get("learner_id")
        text = f"rejected a {peer_role(link_id) if isinstance(link_id, int) else 'learner'} at {address}: "
        text += refusal.reason
        last_text, last_time = self._last_refusal
        if text != last_text or time.monotonic() - last_time > _REPEAT_WARNING_SECONDS:
            logger.log(logging.INFO if refusal == NOT_READY else logging.WARNING, "[syncer] %s", text)
            self._last_refusal = (text, time.monotonic())
        return refusal

    def set_up(self, peer: Peer) -> None:
        """Mark the connection as established and queue a `LinkUp` event."""
        with self.changed:
            if not peer.is_over:
                peer.is_up = True
                self.inbox.put(peer.number, LinkUp(peer.learner_id))

    def deliver(self, peer: Peer, arrival: Arrival) -> None:
        """Queue a received message, or close the connection if the message is invalid or the queue is full."""
        try:
            received = decode(peer.learner_id, arrival)
        except MessageError as error:
            return self.end(peer, f"the {peer.role} sent an invalid message: {error}")
        with self.changed:
            if peer.is_over or not self.inbox.put(peer.number, received, arrival.num_bytes):
                received.release()
                self.end(peer, f"the syncer's receive queue for this {peer.role} is full")

    def find(self, learner_ids: list[int]) -> list[Peer]:
        """Return the active connections of the given learners."""
        with self.changed:
            return [self._current[learner_id] for learner_id in learner_ids if learner_id in self._current]

    def end(self, peer: Peer, reason: str) -> None:
        """Close a connection and discard any messages that still arrive on it."""
        with self.changed:
            if peer.is_over:
                return
            peer.is_over = True
            del self._current[peer.learner_id]
            if peer.is_up:
                self.inbox.put(peer.number, LinkDown(peer.learner_id, reason))
            self.changed.notify_all()
            peer.stop(peer, reason)
        logger.info("[%s] connection closed: %s", peer_name(peer.learner_id), reason)

    def end_all(self, reason: str) -> None:
        """Close all connections."""
        with self.changed:
            for peer in list(self._current.values()):
                self.end(peer, reason)
