"""Learner-side connection to the syncer, with transport selection and automatic reconnection."""

import logging
import os
import random
import socket
import threading
import time
from collections.abc import Callable

from torch import Tensor

from hf_diloco.config import choose_transport
from hf_diloco.errors import AuthenticationError, LearnerRefusedError, MessageError
from hf_diloco.links.base import LinkDown, LinkEvent, LinkUp
from hf_diloco.links.direct.dialer import DirectDialer
from hf_diloco.links.host import helper
from hf_diloco.links.host.loop import DEFAULT_TIMEOUT_SECONDS
from hf_diloco.links.inbox import Inbox, decode
from hf_diloco.links.port.address_file import Address
from hf_diloco.links.port.route import join_address, proxy_for
from hf_diloco.links.port.token import read_token
from hf_diloco.links.torch_rpc.dialer import RpcDialer
from hf_diloco.links.transports import Arrival, Destination, Dialer, Ending, Send, fall_back, why_no_rpc
from hf_diloco.protocol.message_json import to_wire
from hf_diloco.protocol.messages import Message
from hf_diloco.protocol.shards import peer_name, peer_role
from hf_diloco.systems import is_linux, require_linux

logger = logging.getLogger(__name__)

_FIRST_RETRY_SECONDS = 0.1
_MAX_RETRY_SECONDS = 5.0
_STABLE_SECONDS = 5.0  # a connection that lasted this long resets the backoff
_IN_USE_EXTRA_SECONDS = 5.0
_JOIN_SECONDS = 10.0  # a name lookup cannot be interrupted


class NetworkLearnerLink:
    """The network implementation of :class:`~hf_diloco.links.base.LearnerLink`.

    Args:
        host: The host name or IP address of the syncer.
        port: The port of the syncer.
        token: The auth token of the run.
        learner_id: The id of this learner.
        incarnation: A unique id of the learner process, which lets the syncer recognize it when it reconnects.
        transport: "auto", "rpc" or "direct". Defaults to `HF_DILOCO_TRANSPORT` if it is set, and to "auto" otherwise.
        round_trip_seconds: Overrides the measured round-trip time, which determines the number of data streams.
        locate: Called after each failed connection. If it returns an address, the next attempt goes there.

    Raises:
        ConfigError: The token or the proxy setting is malformed, or the transport is unknown.
        UnsupportedError: RPC was requested, and the platform is not Linux.
    """

    def __init__(
        self,
        host: str,
        port: int,
        token: str,
        learner_id: int,
        incarnation: str,
        *,
        transport: str | None = None,
        round_trip_seconds: float | None = None,
        locate: Callable[[], Address | None] = lambda: None,
    ) -> None:
        proxy_for(host)  # report a malformed setting now instead of retrying
        self._locate = locate
        self.learner_id = learner_id
        self.transport = choose_transport(transport)  # "auto" becomes "direct" after a fallback
        if self.transport == "rpc":
            require_linux("The RPC transport")
        elif not is_linux():
            self.transport = "direct"
        identity = {
            "learner_id": learner_id,
            "incarnation": incarnation,
            "host": f"{socket.gethostname()} pid {os.getpid()}",
        }
        self._destination = Destination(host, port, read_token(token), identity, round_trip_seconds)
        self._timeout = DEFAULT_TIMEOUT_SECONDS
        self._lock = threading.Lock()
        self._inbox = Inbox()
        self._dialer: Dialer | None = None
        self._thread: threading.Thread | None = None
        self._closed = threading.Event()
        self._number = 0  # of the current attempt
        self._connection: tuple[int, Send | None] = (0, None)  # one attribute, so that `send` reads a consistent pair
        self._up_since: float | None = None
        self._in_use_since: float | None = None
        self._error: str | None = None

    @property
    def host(self) -> str:
        """The host that the link currently connects to."""
        return self._destination.host

    def open(self) -> None:
        with self._lock:
            if self._thread is not None or self._closed.is_set():
                return
            helper.has_opened_link.set()
            self._thread = threading.Thread(target=self._run, name=f"hf-diloco-link-{self.learner_id}", daemon=True)
            self._thread.start()

    def send(self, message: Message, payload: Tensor | None = None) -> None:
        number, send = self._connection
        if send and self._inbox.known.get(self.learner_id) == number:
            send(to_wire(message), payload)

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        return self._inbox.get(timeout_seconds)

    def queued_bytes(self) -> int:
        return self._dialer.queued_bytes() if self._dialer else 0

    def last_error(self) -> str | None:
        return self._error

    def close(self, *, drain_seconds: float = 0.0) -> None:
        with self._lock:
            if self._closed.is_set():
                return
            self._closed.set()
        if self._dialer:
            if drain_seconds > 0 and self._up_since is not None:
                self._dialer.drain(drain_seconds)
            self._dialer.close()
        if self._thread:
            self._thread.join(_JOIN_SECONDS)
        self._inbox.clear()

    def on_timeout(self, seconds: float) -> None:
        self._timeout = seconds

    def on_up(self, send: Send) -> None:
        self._connection = (self._number, send)
        self._up_since = time.monotonic()
        self._error = self._in_use_since = None
        self._inbox.put(self._number, LinkUp(self.learner_id))

    def on_message(self, arrival: Arrival) -> None:
        try:
            received = decode(self.learner_id, arrival)
        except MessageError as error:
            raise MessageError(f"the syncer sent an invalid message: {error}") from None
        if not self._inbox.put(self._number, received, arrival.num_bytes):
            received.release()
            raise MessageError(f"this {peer_role(self.learner_id)}'s receive queue is full")

    def _run(self) -> None:
        try:
            if self.transport != "direct":
                reason = why_no_rpc() or self._stay_connected(RpcDialer)
                if self._closed.is_set():
                    return
                fall_back(self.transport, reason)
                self.transport = "direct"
            helper.end_unused()
            self._stay_connected(DirectDialer)
        except Exception as error:
            self._error = str(error)
            self._inbox.put(0, LinkDown(self.learner_id, str(error), fatal=error))

    def _stay_connected(self, transport: type[RpcDialer | DirectDialer]) -> str:
        """Keep reconnecting with backoff until the link is closed or the transport is unusable. Return the reason.

        Raises:
            AuthenticationError, LearnerRefusedError: The syncer rejected this learner permanently.
        """
        with self._lock:
            if self._closed.is_set():
                return ""
            previous = self._dialer
            dialer = self._dialer = transport(self._destination)
        if previous:
            previous.close()
        retry_seconds = _FIRST_RETRY_SECONDS
        while True:
            ending = dialer.run(self)
            up_since = self._up_since
            self._up_since = None
            self._number += 1
            self._connection = (0, None)
            if self._closed.is_set() or (ending.kind == "no_rpc" and transport is RpcDialer and up_since is None):
                return ending.reason
            self._error = ending.reason
            if up_since is not None:
                self._inbox.put(0, LinkDown(self.learner_id, ending.reason))
                if time.monotonic() - up_since > _STABLE_SECONDS:
                    retry_seconds = _FIRST_RETRY_SECONDS
            elif ending.kind == "starting":
                self._inbox.put(0, LinkDown(self.learner_id, ending.reason, is_starting=True))
            logger.info("[%s] connection closed: %s", peer_name(self.learner_id), ending.reason)
            if self._follow():  # a rejection may come from another server that now has the old address
                dialer.destination = self._destination
            else:
                self._raise_if_final(ending)
            if self._closed.wait(retry_seconds * random.uniform(0.5, 1.0)):
                return ending.reason
            retry_seconds = min(2 * retry_seconds, _MAX_RETRY_SECONDS)

    def _follow(self) -> bool:
        """Update the destination if the syncer has moved, and return whether it has."""
        address = self._locate()
        if address is None or address == (self.host, self._destination.port):
            return False
        logger.info("[%s] the syncer is now at %s", peer_name(self.learner_id), join_address(*address))
        self._destination = self._destination._replace(host=address[0], port=address[1])
        return True

    def _raise_if_final(self, ending: Ending) -> None:
        if ending.kind == "authentication":
            raise AuthenticationError(ending.reason)
        if ending.kind == "refused":
            raise LearnerRefusedError(ending.reason)
        if ending.kind == "in_use":  # the id may still be held by this learner's exiting predecessor
            self._in_use_since = self._in_use_since or time.monotonic()
            if time.monotonic() - self._in_use_since > self._timeout + _IN_USE_EXTRA_SECONDS:
                raise LearnerRefusedError(ending.reason)
