"""Checks that a run's transport can transfer a payload on this machine."""

import secrets
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager

import torch

from hf_diloco.config import split_address
from hf_diloco.errors import UnsupportedError
from hf_diloco.links.base import LinkDown, LinkUp, Received
from hf_diloco.links.learner_end import NetworkLearnerLink
from hf_diloco.links.syncer_end import NetworkSyncerLinks
from hf_diloco.protocol.messages import Notice

_TIMEOUT_SECONDS = 120.0  # includes importing torch from a slow disk


@contextmanager
def connected_pair() -> Iterator[tuple[NetworkSyncerLinks, NetworkLearnerLink]]:
    """Yield a syncer link and a learner link connected over loopback, and close both on exit."""
    token = secrets.token_hex(32)
    with closing(NetworkSyncerLinks("127.0.0.1", 0, token)) as syncer:
        syncer.open()
        address = split_address(syncer.address)
        with closing(NetworkLearnerLink(*address, token, 0, "loopback check")) as learner:
            learner.open()
            wait_for(learner, LinkUp)
            wait_for(syncer, LinkUp)
            yield syncer, learner


def wait_for[Event: (LinkUp, LinkDown, Received)](
    end: NetworkSyncerLinks | NetworkLearnerLink, kind: type[Event]
) -> Event:
    """Wait for the next event of type `kind`. Raise `UnsupportedError` on a disconnect or timeout."""
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    while event := end.receive(max(deadline - time.monotonic(), 0.0)):
        if isinstance(event, kind):
            return event
        if isinstance(event, LinkDown):
            raise UnsupportedError(event.reason)
    cause = end.last_error() if isinstance(end, NetworkLearnerLink) else None
    raise UnsupportedError(cause or f"no response within {_TIMEOUT_SECONDS:g} s")


def check_transfer(num_bytes: int) -> str:
    """Send random bytes from a learner to a local syncer and back, and return the name of the transport used.

    Raises:
        DiLoCoError, OSError: The transfer failed, or the data was corrupted.
    """
    payload = torch.frombuffer(bytearray(secrets.token_bytes(num_bytes)), dtype=torch.uint8)
    with connected_pair() as (syncer, learner):
        learner.send(Notice(text="loopback check"), payload)
        received = wait_for(syncer, Received)
        syncer.send([0], received.message, received.payload)
        returned = wait_for(learner, Received).payload
        if returned is None or not torch.equal(returned, payload):
            raise UnsupportedError("the payload was corrupted in transit")
        return "direct" if learner.transport == "direct" else "rpc"
