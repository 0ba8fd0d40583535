"""The syncer's side of the connections to the learners. The RPC and direct transports share a single port."""

import time
from pathlib import Path

from torch import Tensor

from hf_diloco.config import choose_transport
from hf_diloco.links.base import LinkEvent
from hf_diloco.links.direct.service import DirectService
from hf_diloco.links.host import helper
from hf_diloco.links.peers import Peers
from hf_diloco.links.port.acceptor import Acceptor
from hf_diloco.links.port.handshake import listen
from hf_diloco.links.port.inquiry import Service
from hf_diloco.links.port.route import join_address
from hf_diloco.links.port.stream import closing_on_error
from hf_diloco.links.port.token import read_token
from hf_diloco.links.torch_rpc.service import RpcService
from hf_diloco.links.transports import fall_back, why_no_rpc
from hf_diloco.protocol.message_json import to_wire
from hf_diloco.protocol.messages import Message
from hf_diloco.systems import require_linux

_CLOSED = "the syncer closed the connection"


class NetworkSyncerLinks:
    """The network implementation of :class:`~hf_diloco.links.base.SyncerLinks`.

    Args:
        listen_host: The address to listen on, such as ``0.0.0.0``.
        listen_port: The port to listen on. If 0, a free port is chosen and reported in ``address``.
        token: The auth token of the run.
        certificate: The file that contains the TLS key and the certificate matching the token. If None, TLS is off.
        status: The status file of the run, which authenticated clients may query.
        service: The class that answers those clients, in the process that listens on the port.
        link_timeout_seconds: The time without a heartbeat after which a peer is disconnected.
        transport: "rpc" to require RPC, "auto" to enable it if it works, or "direct" to disable it. Learners can always
            use the direct transport. Defaults to `HF_DILOCO_TRANSPORT` if it is set, and to "auto" otherwise.

    Raises:
        ConfigError: The token is malformed, or the transport is unknown.
        UnsupportedError: The platform is not Linux.
    """

    def __init__(
        self,
        listen_host: str,
        listen_port: int,
        token: str,
        *,
        certificate: Path | None = None,
        status: Path | None = None,
        service: type[Service] | None = None,
        link_timeout_seconds: float = 10.0,
        transport: str | None = None,
    ) -> None:
        require_linux("The syncer")
        self.transport = choose_transport(transport)  # "auto" becomes "direct" after a fallback
        self.address = join_address(listen_host, listen_port)
        self._listen = (listen_host, listen_port)
        self._timeout = link_timeout_seconds
        self._secret = read_token(token).secret
        self._certificate = certificate
        self._status = status
        self._service = service
        self._peers = Peers()
        self._direct = DirectService(self._peers, link_timeout_seconds)
        self._rpc: RpcService | None = None
        self._acceptor: Acceptor | None = None  # with RPC, it runs in the listener process instead

    @property
    def offers_rpc(self) -> bool:
        """Whether learners can connect with the RPC transport."""
        return self._rpc is not None

    def open(self) -> None:
        """Start listening, and block until learners can connect.

        Raises:
            ConfigError: The address is already in use or does not belong to this machine.
            UnsupportedError: RPC was requested but does not work on this machine.
        """
        if self._rpc or self._acceptor or self._peers.is_closed:
            return
        helper.raise_file_limit()
        self._socket = listen(*self._listen)
        self.address = join_address(self._listen[0], self._socket.getsockname()[1])
        with closing_on_error(self._socket):
            if self.transport != "direct" and (problem := why_no_rpc() or self._start_rpc()):
                fall_back(self.transport, problem)
                self.transport = "direct"
            if self._rpc is None:
                service = self._service(self._status) if self._service and self._status else None
                self._acceptor = Acceptor(
                    self._socket, self._secret, self._certificate, self._status, self._direct.serve, service
                )
                self._acceptor.start()

    def _start_rpc(self) -> str | None:
        """Offer the RPC transport, or return why it does not work."""
        files = {"certificate": self._certificate, "status": self._status}
        paths = {name: str(path.absolute()) if path else None for name, path in files.items()}
        settings = {"secret": self._secret, "timeout": self._timeout, **paths}
        if self._service:
            settings["service"] = f"{self._service.__module__}:{self._service.__qualname__}"
        service = RpcService(self._peers, self._socket, settings, self._direct.serve_in_background)
        problem = service.start()
        self._rpc = None if problem else service
        return problem

    def send(self, learner_ids: list[int], message: Message, payload: Tensor | None = None) -> None:
        known = self._peers.inbox.known
        if peers := [peer for peer in self._peers.find(learner_ids) if known.get(peer.learner_id) == peer.number]:
            document = to_wire(message)
            self._direct.send(peers, document, payload)
            if self._rpc:
                self._rpc.send(peers, document, payload)

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        return self._peers.inbox.get(timeout_seconds)

    def drop(self, learner_id: int, reason: str) -> None:
        for peer in self._peers.find([learner_id]):
            self._peers.end(peer, reason)

    def close(self, *, drain_seconds: float = 0.0) -> None:
        with self._peers.changed:
            was_open = not self._peers.is_closed and (self._rpc or self._acceptor)
            self._peers.is_closed = True
        if not was_open:
            return
        if drain_seconds > 0:
            deadline = time.monotonic() + drain_seconds
            self._direct.drain(deadline)
            if self._rpc:
                self._rpc.drain(deadline)
        self._direct.close(_CLOSED)  # first, because the listener process relays its TLS streams
        if self._rpc:
            self._rpc.close(_CLOSED)
        if self._acceptor:
            self._acceptor.close()
        self._direct.join()
        self._socket.close()
        self._peers.inbox.clear()
