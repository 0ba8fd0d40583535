"""What learners and syncer tell each other.

Each message is a frozen dataclass; :mod:`hf_diloco.core.message_json` turns it into JSON-able values and back. Some
messages travel with a payload (one uint8 tensor); their docstring says what is in it. Within a direction, messages
with a payload (an empty one counts) keep their order; those without may overtake them.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple

from hf_diloco._deprecated import moved_attributes
from hf_diloco.core.data_records import DataPlan, DataSpec, StepData
from hf_diloco.core.spans import Spans


class Version(NamedTuple):
    """A value of one fragment: which syncer incarnation made it, at which outer step."""

    incarnation: int
    outer_step: int


class RoundId(NamedTuple):
    """One round: the syncer incarnation that opened it and its number there."""

    incarnation: int
    number: int


# ---------------------------------------------------------------------------------------------- learner -> syncer


@dataclass(frozen=True, kw_only=True)
class Hello:
    """The first message on every new link."""

    incarnation: str  # one per learner process and run; a lost link keeps it
    host: str  # where the learner runs, and its pid, for messages to people
    shapes: tuple[tuple[str, tuple[int, ...]], ...]  # canonical name and shape of each trainable tensor
    constants_digest: str  # frozen parameters and persistent buffers, hashed
    total_steps: int | None  # what this learner's training script says; None: whatever the syncer says
    steps_from_epochs: bool = (
        False  # ... worked out from epochs and its own shard: good for the first learner, no demand
    )
    num_shards: int | None  # over how many shards shard_dataset has divided its data; None: it was not called
    library_version: str  # hf_diloco.__version__
    global_step: int  # g of this learner in this run; 0 for a new process
    held: tuple[Version, ...]  # version of each fragment it holds; empty for a new process
    applied_at: tuple[int, ...] = ()  # inner steps that it had done when each of them came into the model
    apply_lag_steps: int = 0  # extra inner steps that its ranks need to share a global update before applying it
    data: DataSpec | None = None  # its training set, if the syncer is to distribute it

    @property
    def arrivals(self) -> list[list[int]]:
        """For the tape: of each fragment that it holds incarnation and outer step of the version, and inner step."""
        return [[*version, at_step] for version, at_step in zip(self.held, self.applied_at, strict=False)]


@dataclass(frozen=True, kw_only=True)
class SupplyFragment:
    """One fragment's initial value. Payload: fp32."""

    fragment_index: int


@dataclass(frozen=True, kw_only=True)
class SupplyConstant:
    """One frozen parameter or persistent buffer. Payload: its bytes."""

    name: str
    dtype: str  # as in "float32"
    shape: tuple[int, ...]
    is_running: bool = False  # a running statistic of a batch norm: this value will not do for the final model


@dataclass(frozen=True, kw_only=True)
class Statistic:
    """One buffer that training has changed, as it is when a learner ends or takes leave. Payload: its bytes."""

    name: str
    dtype: str  # as in "float32"
    shape: tuple[int, ...]


@dataclass(frozen=True, kw_only=True)
class SupplyFile:
    """One file that belongs beside the weights: config.json, tokenizer files. Payload: its bytes."""

    name: str


@dataclass(frozen=True, kw_only=True)
class Supplied:
    """All initial values, constants and files have been sent. Payload: empty (it keeps its place in the order)."""

    global_step: int = 0  # the run begins at the step of the checkpoint that they come from


@dataclass(frozen=True, kw_only=True)
class Progress:
    """How far a learner is; sent at most some tens of times a second."""

    global_step: int  # g
    steps: int  # inner steps done by this process
    tokens: int  # tokens trained by this process
    step_seconds: float  # its usual time for an inner step
    loss: float | None = None  # the last training loss it logged
    finished: bool = False  # it has reached total_steps, or was told to stop, and waits for the final values
    tokens_overwritten: int = 0  # tokens of local progress that were overwritten, mean over the fragments
    paused_seconds: float = 0.0  # that the thread that trains has spent on the exchange with the syncer


@dataclass(frozen=True, kw_only=True)
class Update:
    """A learner's answer to :class:`Ask`. Payload: the encoded ``anchor - value``; empty if ``steps`` is 0."""

    round: RoundId
    fragment_index: int
    update_id: str  # learner incarnation and round: the same update, sent again, has the same id
    steps: int  # inner steps in this update: those not merged before
    tokens: int
    anchor: Version  # what the difference was taken from
    wire_format: str
    held_seconds: float  # from the arrival of the ask to the step boundary that answered it
    at_step: int = 0  # inner steps that this process had done then


@dataclass(frozen=True, kw_only=True)
class Applied:
    """A publication is in the learner's model."""

    fragment_index: int
    version: Version
    digest: str  # computed by the learner, from what it holds
    at_step: int = 0  # inner steps that this process had done when it took it over


@dataclass(frozen=True, kw_only=True)
class NeedFull:
    """A publication did not fit what the learner holds (or its digest was wrong): send the full value."""

    fragment_index: int


@dataclass(frozen=True, kw_only=True)
class Evaluated:
    """The learner's answer to :class:`Evaluate`."""

    outer_step: int  # t when it did, as far as it knew
    loss: float | None  # None: it has nothing to evaluate with
    score: float | None  # what the best is chosen by; lower is better


@dataclass(frozen=True, kw_only=True)
class DataReport:
    """The data of the learner's latest steps. It is sent before the updates that contain those steps."""

    first_record: int  # the index of ``steps[0]`` among all records of this process
    steps: tuple[StepData, ...] = ()
    held: Spans | None = None  # the positions that it is still going to read; None: as the syncer knows them
    epoch_ends: tuple[int, ...] = ()  # of a stream, if it has found a new one
    is_settled: bool = False  # no step is left to merge


@dataclass(frozen=True, kw_only=True)
class DataRequest(DataReport):
    """A report that asks for a :class:`DataLease`. A learner has one request in flight at a time."""

    number: int
    num_wanted: int  # positions
    global_step: int = 0
    is_waiting: bool = False  # it is out of data, and its last request brought none


@dataclass(frozen=True, kw_only=True)
class Leaving:
    """The learner trains no more and is about to leave: merge what it has, soon."""

    reason: str


@dataclass(frozen=True, kw_only=True)
class Goodbye:
    """The learner takes leave. Payload: empty (it keeps its place in the order)."""

    reason: str
    for_good: bool = True  # False: it is expected to be started again, so the run does not end without it


# ---------------------------------------------------------------------------------------------- syncer -> learner


@dataclass(frozen=True, kw_only=True)
class Welcome:
    """The learner is let in."""

    incarnation: int  # of the syncer
    num_fragments: int  # P
    sync_every: int  # H
    outer_step: int  # t
    total_steps: int
    on_arrival: str  # "carry" or "overwrite"
    wire_format: str
    expected_learners: int  # the run starts when so many hold the initial parameters ...
    start_timeout_seconds: float  # ... or so long after the first does
    local_mix: float = 0.0
    save_every: int | None = None
    data: DataPlan | None = None  # None: the learner samples its data itself
    syncer_shards: int = 1


@dataclass(frozen=True, kw_only=True)
class SendValues:
    """The syncer has no parameters yet: send yours."""


@dataclass(frozen=True, kw_only=True)
class Refused:
    """The learner is not let in."""

    reason: str  # what differs, and what to do


@dataclass(frozen=True, kw_only=True)
class Start:
    """Enough learners are healed: train."""

    outer_step: int  # t by now


@dataclass(frozen=True, kw_only=True)
class Ask:
    """Send your update of this fragment at your next step boundary."""

    round: RoundId
    fragment_index: int


@dataclass(frozen=True, kw_only=True)
class DataLease:
    """The answer to a :class:`DataRequest`."""

    number: int
    spans: Spans  # positions for this learner alone
    is_scarce: bool  # fewer than it wanted, because the data is running out
    spare: Spans  # free positions, in case the next lease is late
    readers: tuple[int, ...]  # the learners that share the dataset
    progress: int  # positions that they have read
    num_resolved: int  # records of this learner that it need not send again
    is_complete: bool  # the run has trained its epochs


@dataclass(frozen=True, kw_only=True)
class Evaluate:
    """Evaluate the global model, as you hold it, at your next step boundary."""

    best_score: float | None  # of the evaluations so far


@dataclass(frozen=True, kw_only=True)
class UpdateRefused:
    """Your update must never be merged."""

    round: RoundId
    fragment_index: int
    reason: str
    start_over: bool  # too many in a row: give up your local progress, train on from the global parameters


@dataclass(frozen=True, kw_only=True)
class RoundClosed:
    """The round takes no more updates: an unanswered ask is void, an update that came late was not merged."""

    round: RoundId
    fragment_index: int


@dataclass(frozen=True, kw_only=True)
class Publication:
    """A new value of one fragment. Payload: encoded difference to ``base``, or the full fp32 value.

    An offer has no payload. Who joins with the model that the run began with holds the value already; who does not
    answers with :class:`NeedFull`.
    """

    fragment_index: int
    version: Version
    base: Version | None  # None: the payload is the full value
    merged_updates: tuple[tuple[int, str], ...]  # by learner_id: its last update merged into this fragment
    is_offer: bool = False
    closed_round: RoundId | None  # newest closed round of this fragment: an older unmerged update never will be
    num_participants: int = 0  # learners in the syncer's last merge; known with the payload, as what follows is
    wire_format: str = ""
    digest: str = ""  # of the value after applying


@dataclass(frozen=True, kw_only=True)
class Stop:
    """Stop training at your next step boundary and wait for the final values."""

    reason: str


@dataclass(frozen=True, kw_only=True)
class TrainUntil:
    """Only in a replay: stop after so many inner steps of this process, and wait there for the next such message."""

    steps: int


@dataclass(frozen=True, kw_only=True)
class Released:
    """The final values are on disk and you hold them: done. Payload, if any: the final buffers (safetensors)."""

    uploads: bool = False  # this learner is the one that pushes the model to the Hub


@dataclass(frozen=True, kw_only=True)
class Notice:
    """Something the user of this learner should read; shown as a warning."""

    text: str


# ------------------------------------------------------------------------------------------------- syncer shards


class ShardEndpoint(NamedTuple):
    """Where learners reach a syncer shard."""

    shard_index: int
    host: str  # empty: the coordinator's host
    port: int
    fingerprint: str | None  # of its TLS certificate


@dataclass(frozen=True, kw_only=True)
class ShardRoutes:
    """Coordinator to learner: the shards known so far. See :mod:`hf_diloco.core.shards` for sessions."""

    session: str
    endpoints: tuple[ShardEndpoint, ...]


@dataclass(frozen=True, kw_only=True)
class Attach:
    """Learner to shard: the following messages belong to this session. Payload: empty."""

    session: str


@dataclass(frozen=True, kw_only=True)
class Attached:
    """Shard to learner: these fragments are served in this session. Payload: empty."""

    session: str
    fragment_indices: tuple[int, ...]


@dataclass(frozen=True, kw_only=True)
class ShardControl:
    """Between the coordinator and a shard: one of :mod:`hf_diloco.core.shard_messages`. Payload: usually empty."""

    body: str


Message = (
    Hello | SupplyFragment | SupplyConstant | SupplyFile | Supplied | Progress | Update | Applied | NeedFull
    | Evaluated | Leaving | Goodbye | Statistic | DataReport | DataRequest | DataLease
    | Welcome | SendValues | Refused | Start | Ask | Evaluate | UpdateRefused
    | RoundClosed | Publication | Stop | TrainUntil | Released | Notice
    | ShardRoutes | Attach | Attached | ShardControl
)  # fmt: skip


class Send(NamedTuple):
    """A message for these learners."""

    learner_ids: tuple[int, ...]
    message: Message


if not TYPE_CHECKING:
    __getattr__ = moved_attributes(__name__)
