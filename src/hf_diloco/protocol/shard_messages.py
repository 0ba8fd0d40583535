"""Messages between the coordinator and the syncer shards.

The coordinator makes all decisions based on metadata only. A shard stores its fragments' tensors and executes commands
in order. Shard 0 runs in the coordinator's process and receives the same commands through direct method calls.

A shard in another process restores its state from disk on every new connection::

    Register -> Admit, Assign -> Loaded -> ReplayJournal -> Restored -> Serve

A merge is committed once it is on the coordinator's event tape. Until then it is neither published nor checkpointed,
so either side can safely fail at any point::

    UpdateArrived -> AddUpdate ... Merge -> Merged (journal synced) -> (tape synced) Commit, Publish
"""

from typing import Any

import msgspec
from msgspec import Struct

from hf_diloco.algorithm.damping import Damping
from hf_diloco.errors import MessageError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.messages import RoundId, Version
from hf_diloco.protocol.step_scale import StepScale


class FragmentInfo(Struct, frozen=True):
    """The metadata of one version of a fragment."""

    version: Version
    digest: str
    merged: dict[int, str]  # each learner's last merged update

    def has_value_of(self, other: FragmentInfo) -> bool:
        """Return whether ``other`` has the same outer step and checksum, even if the syncer restarted in between."""
        return (self.version.outer_step, self.digest) == (other.version.outer_step, other.digest)


class JournalEntry(Struct, frozen=True):
    """Describes a committed merge and where its parameter difference is stored in the shard's journal."""

    fragment_index: int
    result: FragmentInfo  # ``merged`` lists the participants of this merge only
    place: tuple[str, int] | None
    num_bytes: int


class WriteFailure(Struct, frozen=True):
    """Describes why a shard could not write to its disk."""

    text: str
    lacks_room: bool


class _Message(Struct, frozen=True, tag=True):
    pass


# ------------------------------------------------------------------------------------------------------------ start-up


class Register(_Message, frozen=True):
    """The shard's first message on a connection."""

    library_version: str
    run_id: str | None  # of the run that its directory belongs to; None for a new directory


class Admit(_Message, frozen=True):
    """Accepts a shard into the run and tells it to start listening for learners."""

    run_id: str
    link_timeout_seconds: float


class Reject(_Message, frozen=True):
    """Reports that a shard cannot join the run and must exit. Either side may send this."""

    reason: str


class Seed(Struct, frozen=True):
    """Identifies a coordinator checkpoint from which a shard can load the current version of all its fragments."""

    outer_step: int
    tape_bytes: int


class Assign(_Message, frozen=True):
    """Assigns fragments to a shard and tells it to load a checkpoint that is not newer than the committed versions."""

    terms: dict[str, Any]
    committed: dict[int, FragmentInfo]
    seed: Seed | None
    fallback_step: int | None = None  # the step that the run can roll back to if the shard has no such checkpoint


class Loaded(_Message, frozen=True):
    """Reports that a shard has loaded a checkpoint. ``tape_bytes`` is the event tape offset to replay from, if any."""

    tape_bytes: int | None


class ReplayJournal(_Message, frozen=True):
    """Tells a shard to replay the given merges from its journal."""

    entries: list[JournalEntry]


class Restored(_Message, frozen=True):
    """Reports the recovered fragments and the address at which learners reach the shard."""

    fragments: dict[int, FragmentInfo]
    checkpoint: dict[int, Version]  # before the journal was replayed
    endpoint: ms.ShardEndpoint


class Serve(_Message, frozen=True):
    """Tells a shard to start serving the given fragment versions to learners."""

    versions: dict[int, Version]
    is_new_incarnation: bool  # the coordinator restarted, so learners hold the same values under older versions


class Dismiss(_Message, frozen=True):
    """Notifies a shard that the run has finished."""


# ------------------------------------------------------------------------------------------------------------- merging


class Route(_Message, frozen=True):
    """Reports that a learner has connected to or disconnected from a shard."""

    learner_id: int
    session: str
    is_up: bool


class UpdateArrived(_Message, frozen=True):
    """Reports that a shard received an update, which is buffered until :class:`AddUpdate` or :class:`DropUpdate`."""

    ticket: int
    learner_id: int
    session: str
    update: ms.Update
    num_bytes: int
    norm: float
    problem: str | None  # why it must not be merged


class AddUpdate(_Message, frozen=True):
    """Tells a shard to add a received update to the sum of its round."""

    ticket: int
    weight: float
    stale_anchor: bool
    round: RoundId | None = None  # if the update joins a later round than its own
    diverged_at: int | None = None  # This replaces the update's own value.


class DropUpdate(_Message, frozen=True):
    """Tells a shard to drop a received update without merging it."""

    ticket: int


class Discard(_Message, frozen=True):
    """Tells a shard to discard a round that closed without a merge."""

    round: RoundId


class Merge(_Message, frozen=True):
    """Tells a shard to take the outer step for a round and write the result to its journal."""

    round: RoundId
    fragment_index: int
    version: Version
    updates: dict[int, str]
    shares: ms.Shares | None = None
    formats: ms.Formats | None = None
    copies: ms.KeptCopies | None = None  # This is `None` if no learner may lag in this run.
    rebase: ms.Rebase | None = None
    damping: Damping | None = None


class Merged(_Message, frozen=True):
    """Reports that a shard has completed a merge and written the result to disk."""

    round: RoundId
    digest: str
    norms: list[float]  # of the pseudogradients, in summation order
    num_bytes: int
    place: tuple[str, int] | None
    merge_seconds: float
    journal_seconds: float = 0.0
    update_seconds: float = 0.0  # spent on checking and adding the updates
    disk_seconds: float = 0.0  # spent on the journal and on waiting for a checkpoint
    arithmetic: str = "tensor"
    update_size: float | None = None


class JournalState(_Message, frozen=True):
    """Reports that a shard cannot write a merge to its journal and keeps trying, or that it has caught up."""

    failure: WriteFailure | None


class Commit(_Message, frozen=True):
    """Notifies a shard that a fragment's last merge is on the event tape and may now be checkpointed."""

    fragment_index: int


class Publish(_Message, frozen=True):
    """Tells a shard to send a global update to the given learners, skipping any that have since reconnected."""

    publication: ms.Publication
    sessions: dict[int, str]


class Published(_Message, frozen=True):
    """Reports the number of payload bytes that a shard sent to learners."""

    num_bytes: int


# --------------------------------------------------------------------------------------------------------- checkpoints


class Save(_Message, frozen=True):
    """Tells a shard to write a checkpoint in the background."""

    outer_step: int
    tape_bytes: int
    final: bool
    scale: StepScale  # for `save_every`
    is_hourly: bool = False  # keep it for the rollback window
    # The checkpoints of these steps precede spikes of the loss, and must not be deleted.
    spike_steps: tuple[int, ...] = ()


class Saved(_Message, frozen=True):
    """Reports the fragment versions in a shard's new checkpoint. ``fragments`` is empty if saving failed."""

    fragments: dict[int, FragmentInfo]
    failure: WriteFailure | None = None


class DiskSpace(_Message, frozen=True):
    """Reports whether a shard's disk can hold a long journal, after it has loaded or written a checkpoint."""

    has_room: bool


class FetchChunk(_Message, frozen=True):
    """Requests part of a fragment's file from the peer's latest checkpoint. Either side may send this."""

    fragment_index: int
    offset: int


class Chunk(_Message, frozen=True):
    """Part of a checkpoint file, sent as the payload in reply to :class:`FetchChunk`."""

    is_last: bool


class Warn(_Message, frozen=True):
    """A warning from a shard, to be recorded on the event tape."""

    text: str


MergeCommand = AddUpdate | DropUpdate | Discard | Merge | Commit
_StartUp = Register | Admit | Reject | Assign | Loaded | ReplayJournal | Restored | Serve | Dismiss
_Merging = MergeCommand | Route | UpdateArrived | Merged | JournalState | Publish | Published
ShardMessage = _StartUp | _Merging | Save | Saved | DiskSpace | FetchChunk | Chunk | Warn

_DECODER: msgspec.json.Decoder[ShardMessage] = msgspec.json.Decoder(ShardMessage)


def pack(message: ShardMessage) -> ms.ShardControl:
    """Wrap a shard message in a ``ShardControl`` message."""
    return ms.ShardControl(body=msgspec.json.encode(message).decode())


def unpack(envelope: ms.ShardControl) -> ShardMessage:
    """Validate and return a wrapped message. Raises ``MessageError`` if the body is invalid."""
    try:
        return _DECODER.decode(envelope.body)
    except msgspec.DecodeError as error:
        raise MessageError(f"Invalid syncer shard message: {error}") from None
