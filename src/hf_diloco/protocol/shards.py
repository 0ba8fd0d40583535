"""Assign fragments to syncer shards, and route a learner's messages to them.

The protocol assumes that no message from an old connection is delivered after a reconnect. Sessions provide this
guarantee when a learner is connected to several shards. Each connection to the coordinator starts a new session, the
learner attaches its shard connections to that session, and both sides drop messages from other sessions.
"""

from hf_diloco.core.settings import MAX_SYNCER_SHARDS
from hf_diloco.protocol import messages as ms

COORDINATOR = 0  # the shard that runs in the coordinator's process
FIRST_SHARD_LINK_ID = 2**31 - MAX_SYNCER_SHARDS  # shard K connects to the coordinator with this learner id plus K
SHARD_DISCONNECTED = "Syncer shard {index} disconnected"
STOPPED_WAITING = "Stopped while waiting for syncer shards"


def peer_role(link_id: int) -> str:
    """Return the role of the client with this connection id, either "learner" or "shard"."""
    return "learner" if link_id < FIRST_SHARD_LINK_ID else "shard"


def peer_name(link_id: int) -> str:
    """Return a display name for the client with this connection id, such as "learner 3" or "shard 1"."""
    return f"learner {link_id}" if link_id < FIRST_SHARD_LINK_ID else f"shard {link_id - FIRST_SHARD_LINK_ID}"


def owner_of(fragment_index: int, num_shards: int) -> int:
    """Return the index of the shard that owns a fragment. Round-robin assignment spreads merges over the shards."""
    return fragment_index % num_shards


def fragments_of(shard_index: int, num_shards: int, num_fragments: int) -> range:
    """Return the fragments that a shard owns."""
    return range(shard_index, num_fragments, num_shards)


class Router:
    """Routes a learner's outgoing messages to shards, and filters out stale incoming messages."""

    def __init__(self) -> None:
        self._num_shards = 1
        self._session: str | None = None
        self._connected: set[int] = set()
        self._attached: set[int] = set()  # shards that confirmed the session
        self._closed: dict[int, ms.RoundId] = {}  # per fragment, according to its publications

    def destination(self, message: ms.Message) -> int:
        """Return the shard to send a message to."""
        return owner_of(message.fragment_index, self._num_shards) if isinstance(message, ms.Update) else COORDINATOR

    def on_routes(self, routes: ms.ShardRoutes) -> dict[int, ms.Attach]:
        """Process a routing table from the coordinator and return the ``Attach`` message to send to each shard."""
        if routes.session == self._session:
            return {}
        self._session = routes.session
        self._attached.clear()
        return dict.fromkeys(self._connected, ms.Attach(session=routes.session))

    def on_up(self, shard_index: int) -> dict[int, ms.Attach]:
        """Record a new connection and return the ``Attach`` messages to send, keyed by shard index."""
        if shard_index == COORDINATOR:
            return {}
        self._connected.add(shard_index)
        return {} if self._session is None else {shard_index: ms.Attach(session=self._session)}

    def on_down(self, shard_index: int) -> None:
        """Record a lost connection."""
        self._connected.discard(shard_index)
        self._attached.discard(shard_index)
        if shard_index == COORDINATOR:
            self._session = None
            self._attached.clear()
            self._closed.clear()

    def accepts(self, shard_index: int, message: ms.Message) -> bool:
        """Return whether a message from this shard should be delivered to the learner rather than dropped as stale."""
        if shard_index == COORDINATOR:
            if isinstance(message, ms.Welcome):
                self._num_shards = message.syncer_shards
            # A repeated request can be overtaken by the publication that merged its first answer. A second answer would
            # have the same update id, so the learner would wrongly treat it as merged.
            if isinstance(message, ms.Ask) and message.fragment_index in self._closed:
                return message.round > self._closed[message.fragment_index]
            return True
        if isinstance(message, ms.Attached) and message.session == self._session:
            self._attached.add(shard_index)
        if shard_index not in self._attached:
            return False
        if isinstance(message, ms.Publication) and message.closed_round is not None:
            self._closed[message.fragment_index] = message.closed_round
        return True
