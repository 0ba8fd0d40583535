"""Opens the control and data sockets of one connection to the syncer, for either transport."""

import socket
from collections.abc import Callable
from typing import Any

from hf_diloco.errors import MessageError
from hf_diloco.links.host.loop import DEFAULT_TIMEOUT_SECONDS
from hf_diloco.links.port import handshake
from hf_diloco.links.port.stream import closing_on_error
from hf_diloco.links.port.stripe import limit_unsent_bytes, num_streams_for
from hf_diloco.links.transports import Destination

_ADMISSION_SECONDS = 30.0  # the syncer may be busy
_MAX_HANDSHAKE_SECONDS = 8.0
_MAX_TIMEOUT_SECONDS = 86_400.0


class Caller:
    """Opens authenticated sockets from a learner to the syncer. See `handshake.connect` for possible exceptions.

    Args:
        destination: The address of the syncer and the identity of the learner.
        transport: The transport to request, either "rpc" or "direct".
        on_socket: Called with each new socket before it connects.
    """

    def __init__(
        self, destination: Destination, transport: str, on_socket: Callable[[socket.socket], None] | None = None
    ) -> None:
        self._destination = destination
        self._transport = transport
        self._on_socket = on_socket
        self._first_hop: str | None = None
        self.timeout_seconds = DEFAULT_TIMEOUT_SECONDS
        self.round_trip_seconds = 0.0
        self.token = ""

    def request_admission(self) -> tuple[socket.socket, dict[str, Any]]:
        """Open the control socket and measure the round-trip time. Return the socket and the syncer's reply."""
        control, measured = self._connect(handshake.CONTROL)
        with closing_on_error(control):
            self.round_trip_seconds = self._destination.round_trip_seconds or measured
            request = {**self._destination.identity, "host_key": handshake.host_key()}
            handshake.send_document(control, self._request(request))
            control.settimeout(_ADMISSION_SECONDS)
            answer = handshake.receive_document(control)
            control.settimeout(None)
            self.timeout_seconds = min(max(0.1, float(answer["timeout"])), _MAX_TIMEOUT_SECONDS)
            self.token = str(answer.get("token"))
            self._first_hop = control.getpeername()[0]  # data takes the same route, without resolving a name again
        return control, answer

    def open_data(self, **request: Any) -> socket.socket:
        """Open a data socket, without waiting for the syncer to confirm it."""
        sock, _ = self._connect(handshake.DATA)
        with closing_on_error(sock):
            handshake.send_document(sock, self._request({"token": self.token, **request}))
            if num_streams_for(self.round_trip_seconds) > 1:
                limit_unsent_bytes(sock)
        return sock

    def open_stream(self, **request: Any) -> socket.socket:
        """Open a data socket and wait until the syncer accepts it.

        Waiting is necessary because a socket that is rejected after it was added to a `Stripe` would fail all streams.
        """
        sock = self.open_data(**request)
        with closing_on_error(sock):
            if refusal := handshake.receive_document(sock).get("refused"):
                raise MessageError(str(refusal))
        return sock

    def _request(self, fields: dict[str, Any]) -> dict[str, Any]:
        return {**fields, "transport": self._transport, "round_trip": self.round_trip_seconds}

    def _connect(self, kind: bytes) -> tuple[socket.socket, float]:
        timeout = min(max(2.0, self.timeout_seconds), _MAX_HANDSHAKE_SECONDS)
        host, port, token, *_ = self._destination
        return handshake.authenticate(host, port, token, kind, timeout, self._on_socket, self._first_hop)
