"""Sends requests to a syncer on another machine, and continues them after a broken link."""

import logging
import shlex
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import msgspec

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import AuthenticationError, DiLoCoError, SyncerUnreachableError
from hf_diloco.links.port import handshake, inquiry, syncer_secret
from hf_diloco.links.port.address_file import at_current_address
from hf_diloco.links.port.stream import StreamError
from hf_diloco.links.port.token import SYNCER_SECRET_PREFIX, Token, read_token
from hf_diloco.storage.status_file import Status, as_status, without_live_values
from hf_diloco.syncer.remote.requests import OperatorRequest, Read, Reply, Request

logger = logging.getLogger(__name__)

_ANSWER_SECONDS = 5.0
_SILENT_SECONDS = 30.0  # after which a connection counts as broken
_RETRY_SECONDS = 0.5
_CHUNK_BYTES = 1 << 18


class BrokenLinkError(SyncerUnreachableError):
    """A connection has failed or ended early, so the request may succeed if it is repeated."""


class RemoteRun:
    """A run whose syncer may be on another machine.

    Args:
        plugin: The address, the join timeout, and as its token either the auth token or the syncer secret.
        report: Receives a message when the link breaks.
        uses_environment: Whether a syncer secret in the environment stands in where that token is missing or too weak.
    """

    def __init__(
        self, plugin: DiLoCoPlugin, report: Callable[[str], object] = logger.info, *, uses_environment: bool = False
    ) -> None:
        self.address = str(plugin.syncer)
        self._plugin = plugin
        self._report = report
        self._uses_environment = uses_environment
        self._heard_at = time.monotonic()

    @classmethod
    def at(
        cls, address: str, token_file: Path | None = None, report: Callable[[str], object] = logger.info
    ) -> RemoteRun:
        """Return the run at ``HOST:PORT``. Without a ``token_file``, the environment has the credentials."""
        given: dict[str, Any] = {"token_file": str(token_file), "token": None} if token_file else {}
        return cls(DiLoCoPlugin(syncer=address, learner_id=0, **given), report, uses_environment=not token_file)

    def read_status(self) -> dict[str, Any]:
        """Return the status as a dict, which is empty while the syncer is starting."""
        try:
            answer = inquiry.ask(*self._plugin.address, self._credentials(is_operator=False)[1], _ANSWER_SECONDS)
        except DiLoCoError:
            raise
        except (OSError, EOFError, ValueError) as error:
            raise DiLoCoError(
                f"The syncer at {self.address} does not answer ({error}). It exits when its run has finished or "
                "stopped. If the run is still active, check the connection with "
                f"`hf-diloco doctor {shlex.quote(self.address)}`."
            ) from error
        self._heard_at = time.monotonic()
        return without_live_values(answer.status)

    def load_status(self) -> Status:
        """Return the status. Raise `DiLoCoError` if the syncer has none yet."""
        if status := as_status(self.read_status()):
            return status
        raise DiLoCoError(f"The syncer at {self.address} is still starting. Try again in a moment.")

    def ask(self, request: Request) -> Reply:
        """Send a request once, and return its first reply. See `replies`."""
        return next(self.replies(request))

    def replies(self, request: Request) -> Iterator[Reply]:
        """Yield the replies to a request. Raise `DiLoCoError` if it is refused, and `BrokenLinkError` at their end."""
        for line in self.receive(request):
            if line.strip() and line.endswith(b"\n"):
                reply = msgspec.json.decode(line, type=Reply)
                if reply.error and not reply.files:
                    raise DiLoCoError(reply.error)
                yield reply
        raise BrokenLinkError("the connection ended")

    def receive(self, request: Request) -> Iterator[bytes]:
        """Yield the lines that the syncer sends, or the parts of a file. Raise `BrokenLinkError` if the link fails."""
        kind, token = self._credentials(is_operator=isinstance(request, OperatorRequest))
        document = msgspec.to_builtins(request)
        try:
            sock = at_current_address(
                *self._plugin.address,
                lambda host, port: handshake.connect(host, port, token, kind, document, _SILENT_SECONDS),
            )
            with sock, sock.makefile("rb") as file:
                while data := file.read(_CHUNK_BYTES) if isinstance(request, Read) else file.readline():
                    self._heard_at = time.monotonic()
                    yield data
        except AuthenticationError:
            raise
        except (OSError, EOFError, StreamError) as error:
            raise BrokenLinkError(str(error)) from error

    def persist[T](self, attempt: Callable[[], T]) -> T:
        """Repeat ``attempt`` after each broken link, until the syncer has been silent for the join timeout."""
        reported_at = None
        timeout = self._plugin.join_timeout_seconds
        while True:
            try:
                return attempt()
            except BrokenLinkError as error:
                if time.monotonic() - self._heard_at > timeout:
                    raise SyncerUnreachableError(
                        f"The syncer at {self.address} does not answer ({error}). It exits when its run has finished "
                        "or stopped. If the run is still active, repeat this command, which continues where it was."
                    ) from error
                if reported_at != self._heard_at:
                    reported_at = self._heard_at
                    self._report(f"The link has broken ({error}). Trying again for {timeout:g} s...")
            time.sleep(_RETRY_SECONDS)

    def auth_token(self) -> str:
        """Return the token that a learner needs, also if this object has the syncer secret."""
        return ".".join(filter(None, self._credentials(is_operator=False)[1]))

    def _credentials(self, *, is_operator: bool) -> tuple[bytes, Token]:
        """Return the kind of connection and its token. Without the syncer secret, the syncer explains its refusal."""
        plugin = self._plugin
        has_token = bool(plugin.token or plugin.token_file)
        prefers_secret = self._uses_environment and (is_operator or not has_token)
        secret = syncer_secret.given_syncer_secret() if prefers_secret else None
        if secret is None:
            text = plugin.read_token()
            if not text.startswith(SYNCER_SECRET_PREFIX):
                return handshake.INQUIRY, read_token(text)
            secret = syncer_secret.parse_syncer_secret(text, plugin.token_file or "HF_DILOCO_TOKEN")
        token = read_token(secret.token())
        if is_operator:
            return handshake.OPERATOR, token._replace(secret=secret.operator_key())
        return handshake.INQUIRY, token
