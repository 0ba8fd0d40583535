"""Messages that connect a learner to the shards of the syncer."""

from typing import NamedTuple

from hf_diloco.protocol.messages.base import Message
from hf_diloco.protocol.messages.measuring import Stamped


class ShardEndpoint(NamedTuple):
    """The address at which learners reach a syncer shard."""

    shard_index: int
    host: str  # If this is empty, the shard runs on the coordinator's host.
    port: int
    fingerprint: str | None  # Its TLS certificate has this fingerprint.


class ShardRoutes(Message):
    """Tells a learner the addresses of the known shards. Sessions are explained in :mod:`hf_diloco.protocol.shards`."""

    session: str
    endpoints: tuple[ShardEndpoint, ...]


class Attach(Message):
    """Tells a shard which session the learner's subsequent messages belong to. The payload is empty."""

    session: str


class Attached(Message):
    """A shard's reply to :class:`Attach`, listing the fragments that it serves. The payload is empty."""

    session: str
    fragment_indices: tuple[int, ...]


class ShardControl(Stamped):
    """Wraps a message from :mod:`hf_diloco.protocol.shard_messages`. The payload is usually empty."""

    body: str
