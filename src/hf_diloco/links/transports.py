"""Interfaces shared by the RPC and direct transports, and the fallback from RPC to direct.

Each helper process of the RPC transport tests RPC when it starts. RPC counts as not working if that test fails, or
if the start takes more than 120 s. With the default `--transport auto`, the direct transport is then used instead.
If a restarted helper process of the syncer fails the test, the syncer stops offering RPC and tries again every 30 s.

A syncer always accepts the direct transport. On the syncer's own host, `rpc` bypasses that port, so use `direct` to
test a relay on one machine.
"""

from __future__ import annotations

import functools
import logging
import socket
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from hf_diloco.errors import AuthenticationError, DiLoCoError, LearnerRefusedError, UnsupportedError
from hf_diloco.links.port.route import ProxyError
from hf_diloco.links.port.token import Token

if TYPE_CHECKING:
    from torch import Tensor

logger = logging.getLogger(__name__)

Document = dict[str, Any]  # a message, as `protocol.message_json` encodes it
Send = Callable[[Document, "Tensor | None"], None]  # queues a message with a copy of its payload


class Arrival(NamedTuple):
    """A raw incoming message that has not been validated yet."""

    document: Any
    payload: Tensor | None
    release: Callable[[], None]  # frees the payload
    num_bytes: int  # of the document


class Ending(NamedTuple):
    """The reason why a connection closed or a connection attempt failed.

    `kind` determines how the learner reacts. It gives up on "authentication" and "refused", retries for a limited time
    on "in_use", and falls back to the direct transport (if allowed) on "no_rpc". Otherwise, it retries indefinitely.
    "starting" also restarts the timeouts of a learner that waits for the syncer.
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
    """Callbacks for the events of a learner connection. They may be called from any thread."""

    def on_timeout(self, seconds: float) -> None:
        """Record the run's heartbeat timeout."""

    def on_up(self, send: Send) -> None:
        """Handle a newly established connection. `send` queues messages on it, and drops them once it has closed."""

    def on_message(self, arrival: Arrival) -> None:
        """Queue a received message. Raise `MessageError` to close the connection."""


class Dialer(Protocol):
    """Learner-side interface of a transport."""

    destination: Destination  # may be replaced between calls of `run`

    def run(self, observer: Observer) -> Ending:
        """Connect to the syncer and exchange messages until the connection closes."""

    def queued_bytes(self) -> int:
        """Return the size of the payloads that have not been delivered."""

    def drain(self, seconds: float) -> None:
        """Wait up to `seconds` for all queued messages to be delivered."""

    def close(self) -> None:
        """Close the current connection, make `run` return, and release all resources."""


def explain(error: Exception, host: str, port: int) -> Ending:
    """Convert an exception raised while connecting to the syncer into an `Ending` with a readable reason."""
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
    return Ending(str(error) if isinstance(error, (DiLoCoError, ProxyError)) else f"{host}:{port}: {error}")


def why_no_rpc() -> str | None:
    """Return an explanation if PyTorch was built without RPC support. This does not test that RPC works."""
    import torch

    try:
        import torch.distributed.rpc

        is_available = torch.distributed.rpc.is_available()
    except ImportError, AttributeError:
        is_available = False
    return None if is_available else f"torch {torch.__version__} has no torch.distributed.rpc."


def fall_back(transport: str, reason: str) -> None:
    """Log the fallback to the direct transport, or raise `UnsupportedError` if RPC was explicitly requested."""
    if transport == "rpc":
        raise UnsupportedError(f"{reason} Use --transport auto or direct (HF_DILOCO_TRANSPORT).")
    _log_fallback(reason)


@functools.cache  # a learner has one link for each syncer shard
def _log_fallback(reason: str) -> None:
    logger.warning("Using the direct transport: %s", reason)
