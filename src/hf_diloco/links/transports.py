"""The interfaces that a transport implements for `learner_end` and `syncer_end`, and the fallback from RPC."""

from __future__ import annotations

import functools
import logging
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from hf_diloco.errors import AuthenticationError, LearnerRefusedError, MessageError, UnsupportedError
from hf_diloco.links.port.token import Token

if TYPE_CHECKING:
    from torch import Tensor

logger = logging.getLogger(__name__)

Document = dict[str, Any]  # a message, as `core.message_json` encodes it
Send = Callable[[Document, "Tensor | None"], None]  # queues a message with a copy of its payload


class Arrival(NamedTuple):
    """A message as a transport received it, before validation."""

    document: Any
    payload: Tensor | None
    release: Callable[[], None]  # frees the payload
    num_bytes: int  # of the document


class Ending(NamedTuple):
    """The reason why a connection or a connection attempt ended.

    `kind` determines the learner's response: it gives up after "authentication" or "refused", retries for a limited
    time after "in_use", needs the direct transport after "no_rpc", and otherwise keeps retrying.
    """

    reason: str
    kind: str = "lost"


class Destination(NamedTuple):
    """The address that a learner connects to, and the learner's identity."""

    host: str
    port: int
    token: Token
    identity: dict[str, Any]  # learner_id, incarnation and host
    round_trip_seconds: float | None  # overrides the measured round trip


class Observer(Protocol):
    """Receives the events of a learner's connection, from any thread."""

    def on_timeout(self, seconds: float) -> None:
        """Record the run's heartbeat timeout."""

    def on_up(self, send: Send) -> None:
        """Record that the connection is established. After it ends, `send` drops messages."""

    def on_message(self, arrival: Arrival) -> None:
        """Queue a message. Raises `MessageError` if the connection must end."""


class Dialer(Protocol):
    """A transport at the learner's end."""

    def run(self, observer: Observer) -> Ending:
        """Make one connection and serve it until it ends."""

    def queued_bytes(self) -> int:
        """Return the size of the payloads that have not been delivered."""

    def drain(self, seconds: float) -> None:
        """Wait at most `seconds` until everything queued is delivered."""

    def close(self) -> None:
        """End the current connection, make `run` return, and free everything."""


def explain(error: Exception, host: str, port: int) -> Ending:
    """Describe an error that occurred while connecting to the syncer."""
    if isinstance(error, AuthenticationError):
        return Ending(str(error), "authentication")
    if isinstance(error, LearnerRefusedError):
        return Ending(str(error), "refused")
    if isinstance(error, ConnectionRefusedError):
        return Ending(f"connection refused by {host}:{port}")
    if isinstance(error, TimeoutError):
        return Ending(f"no answer from {host}:{port}")
    if isinstance(error, socket.gaierror):
        return Ending(f"{host} cannot be resolved: {error.strerror}")
    return Ending(str(error) if isinstance(error, MessageError) else f"{host}:{port}: {error}")


def require_rpc() -> None:
    """Raise `UnsupportedError` if this build of PyTorch has no RPC. The fork server tests whether it works."""
    import torch

    try:
        import torch.distributed.rpc

        is_available = torch.distributed.rpc.is_available()
    except (ImportError, AttributeError):
        is_available = False
    if not is_available:
        raise UnsupportedError(f"torch {torch.__version__} has no torch.distributed.rpc.")


def fall_back(transport: str, reason: str) -> None:
    """Log that `auto` uses the direct transport, or raise `UnsupportedError` if RPC was requested."""
    if transport == "rpc":
        raise UnsupportedError(f"{reason} Use --transport auto or direct (HF_DILOCO_TRANSPORT).")
    _log_fallback(reason)


@functools.cache  # a learner has one link for each syncer shard
def _log_fallback(reason: str) -> None:
    logger.warning("Using the direct transport: %s", reason)
