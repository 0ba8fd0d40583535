"""Defines the event types of the event tape. Each event is stored as one JSON line, with its fields as the keys.

Readers ignore unknown event types and keys. A new field needs a default, or a step in ``migrations/events.py``.
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import msgspec
from msgspec import UNSET, Struct, UnsetType, field

from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.rules import ARITHMETIC_VERSION
from hf_diloco.core.spans import Spans
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.leases.quarantine import Skipped
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.data_records import DataPlan, DataSpec, StepData
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.messages import RoundId, Version, WeightsId
from hf_diloco.protocol.recipe_batch import RecipeBatch
from hf_diloco.protocol.schedule import Schedule, TrainingSpec
from hf_diloco.protocol.sites import SiteSteps
from hf_diloco.protocol.syncer.faults.setbacks import Setbacks
from hf_diloco.protocol.traits import Trait
from hf_diloco.storage.catalog.scores import CurrentStage, ScriptScore, periodic_score
from hf_diloco.storage.migrations.events import migrate_event

TAPE_FORMAT = 1  # Raise it only if a reader of this format would misread the tape.
Line = Mapping[str, Any]  # an event as plain JSON values


class Event(Struct, kw_only=True, tag_field="kind"):
    """Base class of all events. Events of an unknown type are parsed as instances of this class."""

    seconds: float = 0.0  # since the start of the tape; set when the event is written


class Start(Event, kw_only=True, tag="start"):
    """Records the start of a syncer process."""

    format: int = TAPE_FORMAT
    time: float = 0.0  # wall clock; 0 in a simulation
    incarnation: int = 1  # counts the syncer processes of the run
    address: str = ""
    config: dict[str, Any] = field(default_factory=dict)
    arithmetic_version: int = ARITHMETIC_VERSION
    run_date: str | None = None  # the day on which the run began, for chat templates; None if unknown


class Layout(Event, kw_only=True, tag="layout"):
    """Records the model layout reported by the first learner."""

    fingerprint: str = ""
    num_fragments: int
    total_steps: int | None = None
    num_shards: int | None = None
    num_parameters: int = 0
    shapes: dict[str, tuple[int, ...]] | UnsetType | None = UNSET  # None: simulated; unset: not recorded
    adapters: tuple[str, ...] = ()
    counts_global_steps: bool | None = None  # The run ends at the global step `total_steps`. None if unknown.


class Values(Event, kw_only=True, tag="values"):
    """Records that the syncer received the initial parameters."""

    learner_id: int = 0
    digests: list[str] = field(default_factory=list)  # per fragment


class Join(Event, kw_only=True, tag="join"):
    """Records that a learner connected."""

    learner_id: int
    incarnation: str  # identifies the learner process; unchanged by a reconnect
    host: str = ""
    tokens_lost: int = 0  # lost when its previous process exited
    held: list[list[int]] = field(default_factory=list)  # per fragment: version (two numbers) and inner step
    saved_tokens: dict[str, int] = field(default_factory=dict)  # the total in its checkpoint, by the saving process
    roundings: tuple[ms.Rounding | None, ...] = ()  # see `messages.Hello`
    predecessor: int | None = None  # see `Members.predecessor_of`
    site: SiteSteps | None = None
    own_step: int | None = None  # see `messages.Welcome`

    @property
    def continues_checkpoint(self) -> bool:
        """Whether a new process has taken over the id and the unmerged steps of the one that saved its checkpoint."""
        return self.incarnation in self.saved_tokens


class Begin(Event, kw_only=True, tag="begin"):
    """Records that the syncer told learners to start training."""

    learner_ids: list[int]
    outer_step: int


class Participant(Struct, kw_only=True):
    """Describes one learner's contribution to a merge."""

    learner_id: int
    update_id: str  # "<learner incarnation>/<round>"
    steps: int
    tokens: int
    at_step: int = 0  # inner steps of the process when it made the update
    anchor: Version = Version(0, 0)  # the version that the update is relative to
    tokens_trained: int = 0  # total of the process
    loss: float | None = None
    weight: float = 0.0
    norm: float = 0.0
    diverged_at: int | None = None  # see `messages.Update`
    learning_rate: float | None = None
    wire_format: str = ""  # empty for the run's setting
    examples: int = 0

    @property
    def incarnation(self) -> str:
        """The ID of the learner process that sent the update."""
        return self.update_id.partition("/")[0]


class Round(Event, kw_only=True, tag="round"):
    """Records the merge of one fragment."""

    round: RoundId
    fragment_index: int
    version: Version
    digest: str
    participants: list[Participant]  # in summation order; empty for the rounding of the final parameters
    num_asked: int = 0
    bytes_received: int = 0
    bytes_published: int = 0
    journal: tuple[str, int] | None = None  # file name and offset of the published difference
    quorum_seconds: float = 0.0
    grace_seconds: float = 0.0
    merge_seconds: float = 0.0
    journal_seconds: float = 0.0
    update_seconds: float = 0.0  # spent on checking and adding the updates
    arithmetic: str | None = None  # the merge implementation, which a replay must match; None if unknown
    shares: ms.Shares | None = None  # None for the paper's rule
    formats: ms.Formats | None = None  # None if both are the run's setting
    rebase: ms.Rebase | None = None
    damping: Damping | None = None
    update_size: float | None = None  # relative to the fragment; see algorithm/rules/default.py
    damping_obstacle: DampingObstacle | None = None  # why it was not damped, although the updates were large
    repaired_at: int = 0  # see protocol/syncer/merging/rivals.py


class Applied(Event, kw_only=True, tag="applied"):
    """Records that a learner applied a merged fragment to its model."""

    learner_id: int
    fragment_index: int
    version: Version
    digest: str = ""
    at_step: int = 0
    keeps_local: bool = False  # see `messages.Applied`
    rounding: ms.Rounding | None = None  # likewise

    @classmethod
    def from_message(cls, learner_id: int, message: ms.Applied) -> Applied:
        index, version, digest = message.fragment_index, message.version, message.digest
        return cls(
            learner_id=learner_id,
            fragment_index=index,
            version=version,
            digest=digest,
            at_step=message.at_step,
            keeps_local=message.keeps_local,
            rounding=message.rounding,
        )


class Loaded(Event, kw_only=True, tag="loaded"):
    """Records which parameters a new learner process on a slow link has loaded. Its first download may add to them."""

    learner_id: int
    fragment_index: int
    digest: str


class State(Event, kw_only=True, tag="state"):
    """Records new values of the auxiliary state."""

    outer_step: int
    journal: tuple[str, int]  # file name and offset
    num_bytes: int
    digest: str


class StateSent(Event, kw_only=True, tag="state_sent"):
    """Records the auxiliary state that a learner loads when it joins or is reset, for a replay."""

    learner_id: int
    content: bytes  # in safetensors format
    num_omitted: int = 0  # tensors that were too large for the tape
    reset_number: int = 0  # This counts the resets of the process. It is 0 on joining.


class DataJoin(Event, kw_only=True, tag="data_join"):
    """Records that a learner joined with data distribution enabled."""

    learner_id: int
    incarnation: str
    spec: DataSpec
    plan: DataPlan
    bookmark: str = ""  # that the dataset starts from


class StoredReport(Struct, kw_only=True):
    """What the syncer has accepted of a ``DataReport`` message, which describes the fields."""

    first_record: int
    steps: tuple[StepData, ...] = ()
    held: Spans | None = None
    epoch_ends: tuple[int, ...] = ()
    is_settled: bool = False
    settled_until: int = 0

    def as_message(self) -> ms.DataReport:
        """Return a message that has the same effect on the data's ledger."""
        return ms.DataReport(**msgspec.structs.asdict(self))


class Data(Event, kw_only=True, tag="data"):
    """Records the examples that a learner trained on or that were newly assigned to it."""

    learner_id: int
    report: StoredReport


class Quarantined(Event, kw_only=True, tag="quarantined"):
    """Records that bad data is skipped."""

    item: Skipped


class Leave(Event, kw_only=True, tag="leave"):
    """Records that a learner disconnected."""

    learner_id: int
    reason: str = ""
    for_good: bool = False  # it is not expected to rejoin
    preempted: bool = False  # it shut down gracefully after a signal
    evicted: bool = False
    tokens_trained: int = 0  # total of the process, as last reported


class Discarded(Event, kw_only=True, tag="discarded"):
    """Records that the global parameters have replaced unmerged steps of a learner."""

    learner_id: int
    tokens_trained: int  # total of the process
    tokens_discarded: int  # likewise, averaged over the fragments
    reason: str = DiscardReason.UNKNOWN.value  # for those since the previous such event


class Evaluation(Event, kw_only=True, tag="evaluation"):
    """Records the result of evaluating the global model."""

    learner_id: int
    outer_step: int
    loss: float
    score: float  # selects the best evaluation; lower is better
    digests: tuple[str, ...] = ()  # see `messages.Evaluated`
    stage: str = ""  # see `messages.Score`
    weights: WeightsId | None = None

    @property
    def as_score(self) -> ScriptScore:
        """The evaluation as the catalog knows it."""
        return periodic_score(self.outer_step, self.loss, self.score, self.digests, self.stage, self.weights)


class ScriptEvaluation(Event, kw_only=True, tag="script_evaluation"):
    """Records an evaluation that a learner's script has run by itself."""

    score: ScriptScore


class BestCheckpoint(Event, kw_only=True, tag="best_checkpoint"):
    """Records a candidate for the best model of a stage."""

    host: str
    output_dir: str
    score: ScriptScore | None


class Stage(Event, kw_only=True, tag="stage"):
    """Records the stage in which the scores of a metric are compared, once for each syncer process and set."""

    metric: str
    stage: CurrentStage


class Unfrozen(Event, kw_only=True, tag="unfrozen"):
    """Records the parameters that the scripts have unfrozen so far."""

    names: tuple[str, ...]


class LayoutExtended(Event, kw_only=True, tag="layout_extended"):
    """Records that the run adds frozen parameters to its fragments, for which the syncer stops and resumes it."""

    names: tuple[str, ...]


class Late(Event, kw_only=True, tag="late"):
    """Records that an update arrived too late to be merged. The learner's next update includes its changes."""

    learner_id: int
    reason: str = ""


class Wait(Event, kw_only=True, tag="wait"):
    """Records that the run is waiting for a learner, and for how much longer if nothing changes."""

    learner_id: int | None = None
    reason: str = ""  # the value of a `WaitReason`
    max_seconds: float | None = None


class Waited(Event, kw_only=True, tag="waited"):
    """Records that a wait of at least a second has ended."""

    learner_id: int | None = None
    reason: str = ""
    lasted_seconds: float = 0.0


class Refusal(Event, kw_only=True, tag="refusal"):
    """Records that the syncer rejected a learner or an update, or that a learner rejected a merged fragment."""

    learner_id: int
    reason: str
    update_id: str | UnsetType = UNSET  # set for a rejected update
    start_over: bool | UnsetType = UNSET
    fragment_index: int | UnsetType = UNSET  # set for a rejected fragment
    discard_reason: str | UnsetType = UNSET  # set for a rejected update

    @property
    def rejects_update(self) -> bool:
        """Whether this event records the rejection of a single update."""
        return self.update_id is not UNSET

    @property
    def rejects_learner(self) -> bool:
        """Whether this event records the rejection of a learner."""
        return self.update_id is UNSET and self.fragment_index is UNSET


class Reset(Event, kw_only=True, tag="reset"):
    """Records that a learner replaced its parameters with the global ones, as a ``Refusal`` told it to."""

    learner_id: int
    at_step: int


class SetBack(Event, kw_only=True, tag="set_back"):
    """Records the work that resets have discarded, until the run has made up for it."""

    setbacks: Setbacks


class Training(Event, kw_only=True, tag="training"):
    """Records the beginning of a stage, with the settings that the learners share from now on."""

    learner_id: int  # the first to join with this run key
    spec: TrainingSpec
    run_key: str
    traits: tuple[Trait, ...] = ()  # of the model and the tokenizer, if they have changed


class RecipeChosen(Event, kw_only=True, tag="recipe"):
    """Records the batch of the run's recipe, whenever it changes or a syncer starts."""

    batch: RecipeBatch


class Scheduled(Event, kw_only=True, tag="schedule"):
    """Records that a learner applied a new schedule."""

    learner_id: int
    schedule: Schedule
    at_step: int


class Warned(Event, kw_only=True, tag="warning"):
    """Records a warning for the user."""

    learner_ids: list[int] = field(default_factory=list)
    text: str
    lost_shard: int | UnsetType = UNSET  # set if this syncer shard disconnected


class Checkpoint(Event, kw_only=True, tag="checkpoint"):
    """Records that the syncer saved a checkpoint."""

    path: str  # relative to the run directory
    coverage: tuple[Coverage, ...] = ()  # per dataset; empty if not tracked


class RecoveredFragment(Struct, kw_only=True):
    """The version to which a fragment was restored after a syncer restart."""

    adopted: Version
    digest: str = ""
    checkpoint: Version = Version(0, 0)  # its version before the journal was replayed


class Recovered(Event, kw_only=True, tag="recovered"):
    """Records that a restarted syncer restored the global parameters."""

    incarnation: int
    outer_step: int
    fragments: list[RecoveredFragment]
    merges: int = 0  # replayed on top of the checkpoint
    merges_lost: int = 0
    tokens_lost: float = 0.0  # in those merges
    lost_until: int = 0  # the step of the newest merge that this or an earlier recovery has lost
    ancestry: Ancestry | None = None
    step: int | None = None  # of the recipe; only an estimate if merges were replayed


class ShardRestored(Event, kw_only=True, tag="shard"):
    """Records that a syncer shard connected to a running coordinator and restored its fragments."""

    shard_index: int
    checkpoint: list[tuple[int, Version]]  # each fragment and its version before the journal was replayed


class Finish(Event, kw_only=True, tag="finish"):
    """Records a clean shutdown of the syncer."""

    merges: int = 0
    stopped: bool  # before the end of the run
    coverage: tuple[Coverage, ...] = ()  # per dataset; empty if not tracked


class Extended(Event, kw_only=True, tag="extended"):
    """Records that a finished run was extended."""

    total_steps: int | None = None  # an estimate in a run by epochs
    num_epochs: float | None = None
    has_new_data: bool = False  # The earlier datasets keep their epochs.


class Fault(Event, kw_only=True, tag="fault"):
    """Records a fault injected by ``hf-diloco chaos``. Stored in ``faults.jsonl``, next to the tape."""

    time: float = 0.0  # wall clock
    learner_id: int | None  # None: not limited to one learner
    fault: str
    lasted_seconds: float = 0.0
    drawn: int = 0  # the learner id sampled by the fault schedule


KINDS: dict[str, type[Event]] = {str(kind.__struct_config__.tag): kind for kind in Event.__subclasses__()}


def to_line(event: Event) -> dict[str, Any]:
    """Convert an event to a JSON-serializable dict. The timestamp is omitted because it is set on writing."""
    line: dict[str, Any] = msgspec.to_builtins(event)
    del line["seconds"]
    return line


def from_line(line: Line, where: str = "The event tape") -> Event:
    """Parse a line of the tape into an event. Raise ``DiLoCoError``, prefixed with ``where``, if it is invalid."""
    try:
        line = migrate_event(line)
        kind = KINDS.get(str(line.get("kind")))
        return msgspec.convert(line, kind) if kind else msgspec.convert({"seconds": line.get("seconds", 0.0)}, Event)
    except (msgspec.ValidationError, LookupError, TypeError, AttributeError) as error:
        raise DiLoCoError(
            f"{where} has an invalid {line.get('kind')!r} event: {error}. Restore the tape from a backup."
        ) from None


def as_events(lines: Iterable[Event | Line]) -> Iterator[Event]:
    """Convert dictionaries, such as ``read_tape`` output, to typed events. Typed events pass through unchanged."""
    for number, line in enumerate(lines, 1):
        yield line if isinstance(line, Event) else from_line(line, f"Line {number} of the event tape")
