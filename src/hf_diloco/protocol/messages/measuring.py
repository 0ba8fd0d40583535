"""Messages from which both sides measure their link."""

from dataclasses import field
from typing import NamedTuple

from hf_diloco.protocol.messages.base import Message


class Stamp(NamedTuple):
    """When a message was sent, on the sender's clock, and the size of its payload."""

    sent_at: float
    num_bytes: int
    download_seconds_per_byte: float | None = None  # A learner sends this once it has measured it.
    last_payload: tuple[float, int] | None = None  # A learner adds the time and the size of its latest payload.
    arrived_at: float | None = None  # The receiver's link sets this, before the message waits in a queue.


class Stamped(Message):
    """A message from which the receiver measures the link. See :mod:`hf_diloco.protocol.link_meter`."""

    stamp: Stamp | None = field(default=None, compare=False, repr=False)


class Probe(Stamped):
    """Measures the upload, and the download when the syncer echoes it. One without a payload announces the others."""

    num_bytes: int = 0
    is_result: bool = False  # This probe answers the last echo, so that its stamp reports the download rate.


class SendProbes(Message):
    """Asks a learner to repeat the probes with which it answered :class:`Welcome`."""
