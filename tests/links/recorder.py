"""A TCP forwarder that observes the traffic between a learner and the syncer."""

import socket
import threading
import time

from hf_diloco.links.port.stream import shut_down


class Recorder:
    """A proxy that records the first byte of each connection and whether ``word`` is sent unencrypted."""

    def __init__(
        self, address: str | socket.socket, syncer_side: tuple[str, int], word: bytes, delay_seconds: float = 0.0
    ) -> None:
        self._delay_seconds = delay_seconds
        self._listener = socket.create_server((address, 0)) if isinstance(address, str) else address
        self._syncer_side, self._word = syncer_side, word
        self.port = self._listener.getsockname()[1]
        self.first_bytes: list[bytes] = []
        self.num_bytes, self.saw_plaintext = 0, False
        self._socks: list[socket.socket] = []
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def _accept(self) -> None:
        while True:
            try:
                sock, _ = self._listener.accept()
            except OSError:
                return
            syncer_side = socket.create_connection(self._syncer_side)
            self.first_bytes.append(sock.recv(1, socket.MSG_PEEK))
            self._socks += [sock, syncer_side]
            for pair in ((sock, syncer_side), (syncer_side, sock)):
                self._threads.append(threading.Thread(target=self._carry, args=pair))
                self._threads[-1].start()

    def _carry(self, source: socket.socket, sink: socket.socket) -> None:
        try:
            while data := source.recv(1 << 20):
                self.num_bytes += len(data)
                self.saw_plaintext |= self._word in data
                time.sleep(self._delay_seconds)
                sink.sendall(data)
        except OSError:
            pass
        for sock in (source, sink):
            try:
                sock.shutdown(socket.SHUT_RDWR)
            except OSError:
                continue

    def cut(self) -> None:
        """Break the current connections."""
        for sock in list(self._socks):
            shut_down(sock)

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._threads[0].join()
        for thread in self._threads[1:]:
            thread.join()
        for sock in [self._listener, *self._socks]:
            sock.close()
