"""Answers on the syncer's port while it restores or reads a run, so that learners keep waiting for it."""

import contextlib
import os
import socket
import threading
import time
from pathlib import Path
from typing import Any

from hf_diloco.errors import ConfigError
from hf_diloco.links.host.loop import DEFAULT_TIMEOUT_SECONDS
from hf_diloco.links.port import handshake
from hf_diloco.links.port.acceptor import Acceptor
from hf_diloco.links.port.token import read_token
from hf_diloco.processes.activity import start_timer, usage_of

_DELAY_SECONDS = 5.0  # most syncers have started by then
_POLL_SECONDS = 1.0


class StartingPort:
    """Tells every learner that connects to try again, until `close` is called or this process stops making progress.

    Args:
        host: The address that the syncer will listen on.
        port: Its port. With 0, no learner can know the port yet, so nothing is opened.
        token: The auth token of the run.
        certificate: The file that contains the TLS key and certificate. If None, TLS is off.
    """

    def __init__(self, host: str, port: int, token: str, certificate: Path | None) -> None:
        self._address = host, port
        self._secret = read_token(token).secret
        self._certificate = certificate
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="hf-diloco starting", daemon=True)
        if port:
            self._thread.start()

    def close(self) -> None:
        """Release the port. Idempotent."""
        self._closed.set()
        if self._thread.is_alive():
            self._thread.join()

    def _run(self) -> None:
        if self._closed.wait(_DELAY_SECONDS):
            return
        timer = start_timer(lambda: usage_of([os.getpid()]))
        # The syncer reports an unusable address when it tries to listen itself.
        with contextlib.suppress(ConfigError), handshake.listen(*self._address) as listener:
            acceptor = Acceptor(listener, self._secret, self._certificate, None, _defer)
            acceptor.start()
            while not self._closed.is_set() and not timer.has_expired(time.monotonic()):
                self._closed.wait(_POLL_SECONDS)
            acceptor.close()


def _defer(sock: socket.socket, kind: bytes, request: dict[str, Any], peer: str) -> None:
    answer = {"refused": "the syncer is still loading its run", "kind": "starting", "timeout": DEFAULT_TIMEOUT_SECONDS}
    handshake.send_document(sock, answer)
