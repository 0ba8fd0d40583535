"""Answers the queries and requests that reach the syncer's port."""

import socket
import threading
from concurrent.futures import wait
from pathlib import Path
from typing import Any

import msgspec

from hf_diloco.errors import DiLoCoError
from hf_diloco.links.port import inquiry
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.stop_request import StopRequest
from hf_diloco.syncer.learners.evictions import change_eviction
from hf_diloco.syncer.remote import requests
from hf_diloco.syncer.remote.failures import read_failures, record_failure
from hf_diloco.syncer.remote.offers import Offers
from hf_diloco.syncer.remote.requests import Reply

_HEARTBEAT_SECONDS = 1.0
_SEND_SECONDS = 60.0
_LAST_STATUS_SECONDS = 2.0


class RemoteService:
    """Implements :class:`~hf_diloco.links.port.inquiry.Service` for the run whose status file is ``status``."""

    def __init__(self, status: Path) -> None:
        self._directory = RunDirectory(status.parent, create=False)
        self._offers = Offers(self._directory)
        self._first_status = self._directory.load_status()
        self._is_closing = False
        self._num_followers = 0  # the `stop` commands that wait for the last status
        self._changed = threading.Condition()

    def answer(self, sock: socket.socket, request: dict[str, Any], *, is_operator: bool) -> None:
        """Respond to a request. ``is_operator`` means that the peer has proved that it has the syncer secret."""
        self._offers.release()
        if "action" not in request:
            inquiry.answer(sock, request, None if self._is_starting() else self._directory.status)
            return
        sock.settimeout(_SEND_SECONDS)
        try:
            parsed = msgspec.convert(request, requests.AnyRequest)
            if isinstance(parsed, requests.OperatorRequest) and not is_operator:
                raise DiLoCoError(
                    "A learner's token cannot stop a run or evict a learner. Pass --token-file with a copy of the file "
                    "`syncer-secret` from the run directory. A syncer with --no-tls has none, so use its own host."
                )
            self._carry_out(sock, parsed)
        except (DiLoCoError, msgspec.ValidationError) as error:
            _send(sock, Reply(error=str(error)))

    def close(self) -> None:
        """Send the last status to the commands that wait for it, and delete the offered files."""
        with self._changed:
            self._is_closing = True
            self._changed.notify_all()
            self._changed.wait_for(lambda: not self._num_followers, _LAST_STATUS_SECONDS)
        self._offers.close()

    def _is_starting(self) -> bool:
        """Return whether the status is still that of a finished run, which this syncer may be extending."""
        first = self._first_status
        return first.state == "finished" and self._directory.load_status().time == first.time

    def _carry_out(self, sock: socket.socket, request: requests.AnyRequest) -> None:
        match request:
            case requests.Stop():
                self._stop(sock, request.timeout_seconds)
            case requests.Evict():
                change_eviction(self._directory.path, request.learner_id, request.reason, undo=request.undo)
                _send(sock, Reply())
            case requests.Export() | requests.Report():
                reply = self._offers.prepare(request)
                while not wait([reply], _HEARTBEAT_SECONDS).done:
                    sock.sendall(b"\n")
                _send(sock, reply.result())
            case requests.GetJob():
                _send(sock, self._offers.offer_job())
            case requests.Read():
                self._offers.send(sock, request)
            case requests.Release():
                self._offers.release(request.ticket)
                _send(sock, Reply())
            case requests.AddFailure():
                step = self._directory.load_status().step
                record_failure(self._directory.path, msgspec.structs.replace(request.failure, step=step))
                _send(sock, Reply())
            case requests.ListFailures():
                _send(sock, Reply(failures=read_failures(self._directory.path)))

    def _stop(self, sock: socket.socket, timeout_seconds: float) -> None:
        with self._changed:
            self._num_followers += 1
        try:
            try:
                StopRequest(self._directory.path).write(timeout_seconds)
            except OSError as error:
                raise DiLoCoError(f"The run directory {self._directory.path} cannot be written: {error}.") from error
            is_last = False
            while not is_last:
                with self._changed:
                    is_last = self._changed.wait_for(lambda: self._is_closing, _HEARTBEAT_SECONDS)
                status = self._directory.read_status()
                _send(sock, Reply(path=str(self._directory.path), status=status, is_last=is_last))
        finally:
            with self._changed:
                self._num_followers -= 1
                self._changed.notify_all()


def _send(sock: socket.socket, reply: Reply) -> None:
    sock.sendall(msgspec.json.encode(reply) + b"\n")
