"""Checks that this machine can transfer a payload with the processes and shared memory that a run uses."""

from __future__ import annotations

import secrets
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TypeVar

import torch

from hf_diloco.config import split_address
from hf_diloco.core.messages import Notice
from hf_diloco.errors import UnsupportedError
from hf_diloco.links.base import LinkDown, LinkUp, Received
from hf_diloco.links.learner_end import RpcLearnerLink
from hf_diloco.links.syncer_end import RpcSyncerLinks

_TIMEOUT_SECONDS = 120.0  # includes importing torch from a slow disk

Event = TypeVar("Event", LinkUp, LinkDown, Received)


@contextmanager
def connected_pair() -> Iterator[tuple[RpcSyncerLinks, RpcLearnerLink]]:
    """Open both ends of a connection for learner 0 on loopback, and close them on exit."""
    token = secrets.token_hex(32)
    with closing(RpcSyncerLinks("127.0.0.1", 0, token)) as syncer:
        syncer.open()
        with closing(RpcLearnerLink(*split_address(syncer.address), token, 0, "loopback check")) as learner:
            learner.open()
            wait_for(learner, LinkUp)
            wait_for(syncer, LinkUp)
            yield syncer, learner


def wait_for(end: RpcSyncerLinks | RpcLearnerLink, kind: type[Event]) -> Event:
    """Return the next event of this kind.

    Raises:
        UnsupportedError: The connection was lost, or the event did not arrive in time.
    """
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while event := end.receive(max(deadline - time.monotonic(), 0.0)):
        if isinstance(event, kind):
            return event
        if isinstance(event, LinkDown):
            raise UnsupportedError(event.reason)
    cause = end.last_error() if isinstance(end, RpcLearnerLink) else None
    raise UnsupportedError(cause or f"no response within {_TIMEOUT_SECONDS:g} s")


def check_transfer(num_bytes: int) -> None:
    """Send random bytes from a learner's end to a syncer's end and back.

    Raises:
        DiLoCoError, OSError: The transfer failed or changed the bytes.
    """
    payload = torch.frombuffer(bytearray(secrets.token_bytes(num_bytes)), dtype=torch.uint8)
    with connected_pair() as (syncer, learner):
        learner.send(Notice(text="loopback check"), payload)
        received = wait_for(syncer, Received)
        syncer.send([0], received.message, received.payload)
        returned = wait_for(learner, Received).payload
        if returned is None or not torch.equal(returned, payload):
            raise UnsupportedError("the payload was corrupted in transit")
