"""Learner side of the direct transport."""

import socket
import threading

from torch import Tensor

from hf_diloco.errors import DiLoCoError
from hf_diloco.links.direct.connection import Connection, Outgoing
from hf_diloco.links.port.caller import Caller
from hf_diloco.links.port.stream import shut_down
from hf_diloco.links.transports import Destination, Document, Ending, Observer, explain

_CLOSED = "the learner's connection ended"
_NO_STREAM = "cannot open a data stream to the syncer"


class DirectDialer:
    """Connects a learner to the syncer over the direct transport. Implements `transports.Dialer`."""

    def __init__(self, destination: Destination) -> None:
        self.destination = destination
        self._lock = threading.Lock()
        self._connecting: list[socket.socket] = []  # duplicate sockets that let `close` interrupt a handshake
        self._connection: Connection | None = None
        self._is_closed = False

    def run(self, observer: Observer) -> Ending:
        caller = Caller(self.destination, "direct", self._watch)
        try:
            control, answer = caller.request_admission()
            self._stop_watching()
            observer.on_timeout(caller.timeout_seconds)
            if "refused" in answer:
                control.close()
                return Ending(str(answer["refused"]), str(answer.get("kind")))
            return Ending(self._serve(caller, control, observer))
        except (OSError, EOFError, DiLoCoError, KeyError, TypeError, ValueError, RuntimeError) as error:
            return explain(error, self.destination.host, self.destination.port)
        finally:
            self._stop_watching()

    def _serve(self, caller: Caller, control: socket.socket, observer: Observer) -> str:
        connection = Connection(
            control, "syncer", caller.round_trip_seconds, caller.timeout_seconds, observer.on_message
        )

        def send(document: Document, payload: Tensor | None) -> None:
            connection.send(Outgoing.encode(document, payload))

        def open_streams() -> None:
            try:
                connection.stripe.widen(caller.open_stream)
                self._stop_watching()
                if connection.stripe.num_streams:
                    connection.announce_ready(lambda: observer.on_up(send))
                else:
                    connection.end(_NO_STREAM)
            except Exception as error:  # heartbeats would keep the unusable connection open
                connection.end(f"{_NO_STREAM}: {error}")

        with self._lock:
            self._connection = connection
            if self._is_closed:
                connection.end(_CLOSED)
        opener = threading.Thread(target=open_streams, name="hf-diloco-direct", daemon=True)
        try:
            opener.start()
        except RuntimeError as error:  # out of threads
            connection.end(f"{_NO_STREAM}: {error}")
            return connection.run()  # closes the sockets
        reason = connection.run(self._interrupt_handshakes)
        opener.join()
        return reason

    def _watch(self, sock: socket.socket) -> None:
        with self._lock:
            if self._is_closed:
                raise ConnectionAbortedError(_CLOSED)
            self._connecting.append(sock.dup())

    def _interrupt_handshakes(self, _reason: str) -> None:
        with self._lock:
            for sock in self._connecting:
                shut_down(sock)

    def _stop_watching(self) -> None:
        with self._lock:
            while self._connecting:
                self._connecting.pop().close()

    def queued_bytes(self) -> int:
        return self._connection.queued_bytes() if self._connection else 0

    def drain(self, seconds: float) -> None:
        if self._connection:
            self._connection.drain(seconds)

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            if self._connection:
                self._connection.end(_CLOSED)
        self._interrupt_handshakes(_CLOSED)
