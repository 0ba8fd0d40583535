"""Messages between learners and the syncer.

Each message is a frozen dataclass, serialized by :mod:`hf_diloco.protocol.message_json`. Some have a payload (one uint8
tensor). Messages with a payload, even an empty one, arrive in order. Messages without one may overtake them.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, NamedTuple

from hf_diloco._deprecated import moved_attributes
from hf_diloco.core.spans import Spans
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.data_records import DataFault, DataPlan, DataSpec, FileWant, Lease, Spare, StepData
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.recipe_batch import RecipePosition
from hf_diloco.protocol.saved_work import SavedWork, Work
from hf_diloco.protocol.schedule import Schedule, StepSpec, TrainingSpec
from hf_diloco.protocol.traits import FrozenTensor, Trait

DIGEST_PREFIX = "xxh3:"  # of Hello.constants_digest; earlier releases sent a bare BLAKE2b digest
EXACT_FORMAT = "exact"  # of a lagging learner's last download; see algorithm/grid.py


class Version(NamedTuple):
    """Identifies a version of a fragment by the number of the syncer process and the outer step that produced it."""

    incarnation: int
    outer_step: int


_NO_VERSION = Version(0, 0)


class RoundId(NamedTuple):
    """Identifies a merge round by the number of the syncer process that opened it and a sequence number."""

    incarnation: int
    number: int


NO_ROUND = RoundId(0, 0)


class Shares(NamedTuple):
    """How much the updates of one merge count. See :mod:`hf_diloco.protocol.syncer.shares`."""

    num_learners: int  # This many learners are working, which determines the momentum and the boost.
    step_scale: float = 1.0  # The outer step is multiplied by this.
    diverged_share: float = 0.0  # The parameters move this far toward the mean of the diverged learners.


class Formats(NamedTuple):
    """The wire formats of one merge."""

    upload: str  # This is the least precise format among its updates.
    download: str


class Rounding(NamedTuple):
    """How a lagging learner's copy of a version was made. See :mod:`hf_diloco.protocol.syncer.downloads`."""

    wire_format: str
    is_difference: bool  # The difference from its previous copy was rounded, and not the value itself.


class CatchUp(NamedTuple):
    """Tells a shard to make a download for one learner, from the copy that this learner holds."""

    learner_id: int
    wire_format: str  # With `EXACT_FORMAT`, the learner receives the exact value.
    is_rounded: bool = False  # Its copy only approximates `Publication.base`.
    digest: str = ""  # A learner without a version has reported this digest of its model.
    max_coarse_steps: int = 0  # A difference over more steps is sent in at least int8.


class KeptCopies(NamedTuple):
    """Names the learners whose copies of a fragment a shard needs after a merge."""

    new: tuple[int, ...] = ()  # These hold the version that the merge replaces.
    old: tuple[int, ...] = ()  # These hold a copy that was stored earlier.
    expects_checkpoints: bool = False  # A learner may yet return with the parameters that it saved at a stop.


class Rebase(NamedTuple):
    """Corrects outdated distances in a merge. See :mod:`hf_diloco.protocol.syncer.anchors`."""

    weights: tuple[tuple[Version, float], ...] = ()  # The change since each version is added to the mean distance.
    kept: tuple[Version, ...] = ()  # Later merges may need these versions.


class Stamp(NamedTuple):
    """When a message was sent, on the sender's clock, and the size of its payload."""

    sent_at: float
    num_bytes: int
    download_seconds_per_byte: float | None = None  # A learner sends this once it has measured it.
    last_payload: tuple[float, int] | None = None  # A learner adds the time and the size of its latest payload.
    arrived_at: float | None = None  # The receiver's link sets this, before the message waits in a queue.


@dataclass(frozen=True, kw_only=True)
class Stamped:
    """A message from which the receiver measures the link. See :mod:`hf_diloco.protocol.link_meter`."""

    stamp: Stamp | None = field(default=None, compare=False, repr=False)


# ---------------------------------------------------------------------------------------------- learner -> syncer


@dataclass(frozen=True, kw_only=True)
class Hello:
    """The learner's first message on every connection."""

    incarnation: str  # This identifies the learner process and its run, and stays the same after reconnecting.
    host: str  # Log messages show this hostname and pid.
    shapes: tuple[tuple[str, tuple[int, ...]], ...]  # Each trainable tensor has a canonical name and a shape.
    adapters: tuple[str, ...] = ()  # These tensors belong to an adapter, such as LoRA.
    constants_digest: str  # This is a hash of the frozen parameters and persistent buffers.
    earlier_digest: str = ""  # An earlier release computed this hash instead, if it is not empty.
    frozen: tuple[FrozenTensor, ...] | None = None  # These are compared if the hashes differ. `None` means unknown.
    traits: tuple[Trait, ...] = ()  # These describe its libraries, tokenizer, labels and adapter.
    total_steps: int | None  # The script asks for this many steps. With `None`, it accepts the syncer's value.
    steps_from_epochs: bool = False  # `total_steps` is derived from epochs, so it may differ from the run's.
    num_shards: int | None  # The script passed this to `shard_dataset`, if it called that.
    library_version: str  # This is `hf_diloco.__version__`.
    global_step: int  # A new process sends 0.
    held: tuple[Version, ...]  # The learner holds these versions of the fragments. A new process holds none.
    applied_at: tuple[int, ...] = ()  # It applied each version at this inner step.
    apply_lag_steps: int = 0  # Its ranks need this many extra steps to share a global update before applying it.
    data: DataSpec | None = None  # The syncer should distribute this training set.
    declares_same_data: bool = False  # Its user says that the run has this training set, whatever its fingerprint.
    bookmark: str = ""  # Its checkpoint holds this `DataLease.bookmark`.
    resumed_at: int = 0  # Its checkpoint was saved at this global step.
    recipe_position: RecipePosition | None = None  # Its checkpoint holds this if it is from a run with a recipe.
    run_key: str = ""  # This comes from the last `Welcome`, or before that from its checkpoint.
    kept: tuple[int, ...] = ()  # These fragments were applied with `Applied.keeps_local`.
    roundings: tuple[Rounding | None, ...] = ()  # Each fragment has the `Applied.rounding` of its version.
    download_seconds_per_byte: float | None = None  # The learner measured this on its previous connection.
    weights_digest: str = ""  # Learners that loaded the same weights send the same digest. It is empty if unknown.
    has_base_files: bool = False  # Its weights may come from safetensors files that the syncer can get itself.
    saved_work: SavedWork | None = None  # It offers the work of its checkpoint until it has global parameters.
    training: TrainingSpec | None = None  # This is `None` if the optimizer is unknown.
    schedule: tuple[Schedule, int] | None = None  # This repeats its last `ScheduleApplied`, which may be lost.
    step: StepSpec = field(default_factory=StepSpec)
    stands_for: int = 0  # In a simulation, a small model gets the limits of one with this many parameters.

    @property
    def num_parameters(self) -> int:
        """The number of trainable parameters from which the protocol derives its limits."""
        return max(self.stands_for, self._num_own_parameters)

    @property
    def size_factor(self) -> float:
        """The number of parameters that each of the model's own stands for, which is 1 in a real run."""
        return max(self.stands_for / max(self._num_own_parameters, 1), 1.0)

    @property
    def _num_own_parameters(self) -> int:
        return sum(math.prod(shape) for _, shape in self.shapes)

    @property
    def recipe_step(self) -> float:
        """The recipe's step in its checkpoint. The steps of training without a recipe count as those of the recipe."""
        return self.resumed_at if self.recipe_position is None else self.recipe_position.step

    @property
    def continues_checkpoint(self) -> bool:
        """Whether the syncer has given this process the id of the one that saved its checkpoint."""
        return self.saved_work is not None and self.saved_work.incarnation == self.incarnation

    @property
    def arrivals(self) -> list[list[int]]:
        """For the tape: each version, the inner step at which it was applied, and a 1 if it is in ``kept``."""
        arrivals = [[*version, at_step] for version, at_step in zip(self.held, self.applied_at, strict=False)]
        return [[*arrival, 1] if index in self.kept else arrival for index, arrival in enumerate(arrivals)]


@dataclass(frozen=True, kw_only=True)
class Probe(Stamped):
    """Measures the upload, and the download when the syncer echoes it. One without a payload announces the others."""

    num_bytes: int = 0
    is_result: bool = False  # This probe answers the last echo, so that its stamp reports the download rate.


class BaseTensor(NamedTuple):
    """A tensor of a safetensors file whose values a tensor of a learner's model still has."""

    name: str
    path: str  # The learner's host has the file here. A path in the Hub's cache also names the model and revision.
    key: str  # The tensor has this name in the file.
    dtype: str  # It was converted to this type while loading, such as "bfloat16".
    num_values: int  # The model uses this many of its leading values.
    digest: str  # This covers all of its values.
    start: int = 0  # They begin at this index of the model's flattened tensor.


@dataclass(frozen=True, kw_only=True)
class OfferBase:
    """Lists the tensors that the syncer may find elsewhere. Its empty payload keeps it behind the probes."""

    name: str  # The script has loaded this Hub id or directory.
    tensors: tuple[BaseTensor, ...]
    other_names: tuple[str, ...] = ()  # Further parts of the model come from these.
    num_changed_bytes: int = 0  # This much is in none of the files, not counting adapters.


@dataclass(frozen=True, kw_only=True)
class SupplyFragment:
    """Uploads the initial parameters of one fragment. The payload is fp32, or bf16 if that is lossless."""

    fragment_index: int
    wire_format: Literal["fp32", "bf16"] = "fp32"
    omitted: tuple[str, ...] = ()  # The payload leaves out the values of these tensors that the syncer has.


@dataclass(frozen=True, kw_only=True)
class SupplyConstant:
    """Transfers one frozen parameter or persistent buffer. The payload contains the tensor's bytes."""

    name: str
    dtype: str  # This is a name such as "float32".
    shape: tuple[int, ...]
    is_running: bool = False  # The tensor changes during training, as a batch norm statistic does.
    is_bf16: bool = False  # The payload is bf16, which holds these fp32 values exactly.
    is_omitted: bool = False  # The payload leaves out the values that the syncer has.


@dataclass(frozen=True, kw_only=True)
class Statistic:
    """Uploads buffers and frozen parameters that training has changed. The payload is in safetensors format."""

    occasion: Literal["training", "leaving", "finished"] = "training"
    oversized: tuple[str, ...] = ()  # These tensors change, but are too large to be sent during training.


@dataclass(frozen=True, kw_only=True)
class SupplyFile:
    """Uploads a file to export with the weights, such as config.json. The payload is the file's content."""

    name: str


@dataclass(frozen=True, kw_only=True)
class Supplied:
    """Marks the end of the initial model transfer. Sent with an empty payload so it cannot overtake earlier data."""

    global_step: int = 0  # The parameters come from a checkpoint of this step.


@dataclass(frozen=True, kw_only=True)
class Progress(Stamped):
    """A learner's progress report, sent at most 20 times per second."""

    global_step: int
    steps: int  # This process has completed this many inner steps.
    tokens: int  # Those steps had this many tokens.
    step_seconds: float  # This is a moving average of the inner step time.
    loss: float | None = None  # This is the latest training loss.
    finished: bool = False  # Training has ended and the learner waits for the final parameters.
    tokens_overwritten: int = 0  # This many tokens of local progress were discarded, averaged over fragments.
    discard_reason: DiscardReason = DiscardReason.UNKNOWN  # The latest of them were discarded for this reason.
    paused_seconds: float = 0.0  # The training thread has spent this long on synchronization in total.
    tokens_accounted: int = 0  # This many tokens are merged or discarded, averaged over fragments.
    learning_rate: float | None = None  # This is the largest rate among the parameter groups in the latest step.
    is_ahead: bool = False  # This report overtakes the final buffers and files, and is repeated after them.
    phase_seconds: tuple[float, float, float] | None = None  # It has spent this long starting, training and finishing.
    expects_end: bool = False  # Its schedule has no step left, so it waits for `Stop` or `SetSchedule`.
    copies_per_step: float = 0.0  # It can copy this many fragments from its accelerator. With 0, there is no limit.
    # These correspond to the counts of tokens. See protocol/learner/step_examples.py.
    examples: int = 0
    examples_overwritten: int = 0
    examples_accounted: int = 0


@dataclass(frozen=True, kw_only=True)
class Alive:
    """Reports that the training thread is working or waiting for the run, although it may take no steps."""

    begins_evaluation: bool = False  # The learner begins the evaluation that `Evaluate` asked for.


@dataclass(frozen=True, kw_only=True)
class Update(Stamped):
    """A learner's pseudogradient for one fragment, in reply to :class:`Ask`. The payload is empty if ``steps`` is 0."""

    round: RoundId
    fragment_index: int
    update_id: str  # The id is derived from the learner's incarnation and the round, so a resent update keeps it.
    steps: int  # The update holds this many inner steps, which no earlier merge includes.
    tokens: int
    examples: int = 0
    anchor: Version  # The payload is this version's value minus the learner's parameters.
    wire_format: str
    held_seconds: float  # The request waited this long for the step boundary that answered it.
    at_step: int = 0  # This process had completed this many inner steps.
    tokens_trained: int = 0  # The report of those steps may arrive later, or never.
    diverged_at: int | None = None  # If the learner has diverged, its parameters include merges up to this step.
    asked_at: float | None = None  # The learner repeats that of the `Ask`.


@dataclass(frozen=True, kw_only=True)
class Applied(Stamped):
    """Acknowledges that the learner has applied a global update."""

    fragment_index: int
    version: Version
    digest: str  # The learner has computed this from its copy.
    at_step: int = 0  # This process had completed this many inner steps.
    keeps_local: bool = False  # The learner has diverged, so only its anchor changed.
    rounding: Rounding | None = None  # The learner repeats that of the `Publication`.


@dataclass(frozen=True, kw_only=True)
class WasReset:
    """Reports when the learner was reset to the global parameters, so that a replay can repeat it."""

    at_step: int  # This process had completed this many inner steps.


@dataclass(frozen=True, kw_only=True)
class WholeSteps:
    """Reports that the training loop accumulates by its own count, so that it cannot follow a `batch_share`."""


@dataclass(frozen=True, kw_only=True)
class MayEnd:
    """Asks for all steps to be merged, because the script may end after this epoch. Repeated until it is answered."""

    num_epochs: int
    is_settled: bool  # The learner has no unmerged steps.


@dataclass(frozen=True, kw_only=True)
class ScheduleApplied:
    """Acknowledges a :class:`SetSchedule`, and reports when it took effect, so that a replay can repeat it."""

    schedule: Schedule  # Its progress is that at `at_step`.
    at_step: int  # This process had completed this many inner steps.


@dataclass(frozen=True, kw_only=True)
class NeedFull:
    """Requests a full copy of a fragment. Sent when a global update has a mismatched base version or checksum."""

    fragment_index: int
    held: Version | None = None  # If only the base was wrong, a difference from this version is enough.
    digest: str = ""  # After an offer, the learner can add a difference to the parameters with this digest.


@dataclass(frozen=True, kw_only=True)
class NeedConstants:
    """Requests the frozen tensors that differ between the learner and the syncer.

    The syncer replies with one ``SupplyConstant`` message per tensor, followed by ``Supplied``. A running statistic has
    an empty hash, and is sent if training has changed it.
    """

    digests: tuple[tuple[str, str], ...]  # Each constant that the learner would replace has its name and hash here.
    resumed_at: int = 0  # The learner keeps the state from its checkpoint of this step, unless the run's is newer.
    buffers: tuple[str, ...] = ()  # These count as such state even if the syncer has not seen them change.


@dataclass(frozen=True, kw_only=True)
class Evaluated:
    """Reports a learner's evaluation results, in reply to :class:`Evaluate`."""

    outer_step: int  # This is the latest outer step that the learner knows of.
    loss: float | None  # This is `None` if the learner has no evaluation dataset.
    score: float | None  # The model with the lowest score is the best.
    digests: tuple[str, ...] = ()  # A final evaluation names the digests of the fragments that it evaluated.


@dataclass(frozen=True, kw_only=True)
class Staying:
    """Reports that a learner has sent everything but its goodbye, and waits as :class:`Stay` has told it to."""


@dataclass(frozen=True, kw_only=True)
class DataReport:
    """Reports the data used by a learner's latest steps. It is sent before the updates that include those steps."""

    first_record: int  # `steps[0]` has this index among all records of this process.
    steps: tuple[StepData, ...] = ()
    held: Spans | None = None  # These leased positions are not read yet. `None` means that they are unchanged.
    epoch_ends: tuple[int, ...] = ()  # This is set when the learner finds a new end of an epoch in a stream.
    is_settled: bool = False  # No step is left to merge.
    settled_until: int = 0  # All inner steps up to this one are merged or discarded.


@dataclass(frozen=True, kw_only=True)
class DataRequest(DataReport):
    """A data report that also requests more training data. Each learner has at most one request in flight."""

    number: int
    num_wanted: int  # The learner asks for this many positions.
    is_waiting: bool = False  # The learner is out of data and its last lease was empty.
    file_wants: tuple[FileWant, ...] = ()  # For a stream of files, this replaces `num_wanted`.
    file_ends: tuple[int, ...] = ()  # Files have ended at these positions since the last request.
    wants_bookmark: bool = False
    attempt: DataFault | None = None  # These watched positions are in use, and are blamed if the process is lost.
    faults: tuple[DataFault, ...] = ()  # These faults have occurred since the last request.
    step_size: int = 0  # The learner now reads up to this many positions per step. With 0, that is unchanged.
    step_fill: float = 1.0  # Its average step has this share of them.


@dataclass(frozen=True, kw_only=True)
class TrainedExamples:
    """Reports a sample of the examples that a learner has trained on since its previous report."""

    digests: tuple[int, ...]  # The sample holds every digest that is below `limit`.
    limit: int
    is_verified: bool = False  # It leases data that the syncer does not shuffle, and a position fixes the example.


@dataclass(frozen=True, kw_only=True)
class Leaving:
    """Announces that the learner has stopped training, and asks for its remaining steps to be merged."""

    reason: str
    preempted: bool = False  # This repeats `Goodbye.preempted`, for which a preempted learner may have no time left.
    seconds: float = 0.0  # It waits this long for the merges.


@dataclass(frozen=True, kw_only=True)
class Goodbye:
    """The last message before a learner disconnects. Sent with an empty payload so it cannot overtake updates."""

    reason: str
    for_good: bool = True  # Otherwise the learner is expected to restart, and the run waits for it.
    preempted: bool = False  # It is shutting down after a signal.
    is_early_stop: bool = False  # Its script has ended the training, as with early stopping.
    is_eviction: bool = False  # The syncer has written this message on the learner's behalf.


# ---------------------------------------------------------------------------------------------- syncer -> learner


@dataclass(frozen=True, kw_only=True)
class Welcome(Stamped):
    """Admits the learner and sends it the run's settings."""

    incarnation: int  # This counts the syncer processes of the run.
    num_fragments: int  # The paper calls this P.
    sync_every: int  # The paper calls this H.
    outer_step: int  # The paper calls this t.
    total_steps: int
    on_arrival: str  # This is "carry" or "overwrite".
    wire_format: str
    expected_learners: int  # The run starts when this many learners hold the initial parameters.
    start_timeout_seconds: float  # At the latest, it starts this long after the first learner holds them.
    local_mix: float = 0.0
    save_every: int | None = None
    data: DataPlan | None = None  # Without a plan, the learner samples its data itself.
    syncer_shards: int = 1
    shares_constants: bool = False  # The syncer answers NeedConstants.
    legacy_digest: str = ""  # In a run of an earlier release, the learner compares its frozen tensors with this.
    run_key: str = ""  # This identifies the run and its length, so it changes after an extension or a rollback.
    ancestry: Ancestry = field(default_factory=Ancestry)
    weight_decay_factor: float = 1.0  # This applies until the first `SetSchedule`. See learner/weight_decay.py.
    legacy_decay: bool = False  # The learner scales the decay of the same optimizers as release 0.5.
    total_tokens: int | None = None  # If this is set, `Schedule.progress` ends training instead of `total_steps`.
    probe_bytes: int = 0  # The learner should send probes of this size.
    has_explicit_steps: bool = False  # `total_steps` was given, instead of inferred from epochs or a scheduler.
    recipe_steps: int | None = None  # The run trains this many steps of its recipe, and ends as one by tokens does.
    has_recipe: bool = False  # The run has `recipe_learners`.

    @property
    def ends_by_progress(self) -> bool:
        """Whether `Schedule.progress` ends training."""
        return bool(self.total_tokens or self.recipe_steps)


@dataclass(frozen=True, kw_only=True)
class SetSchedule:
    """Replaces a learner's schedule at its next step boundary."""

    schedule: Schedule
    at_step: int  # The progress refers to this inner step of the learner.


@dataclass(frozen=True, kw_only=True)
class CheckpointAhead:
    """Tells a joining learner that its checkpoint holds steps that the run lacks. It precedes all publications."""

    accounted: tuple[Work, ...] = ()  # Each fragment already includes this work. If it is empty, the rest is lost.


@dataclass(frozen=True, kw_only=True)
class SendValues:
    """Requests the initial parameters from the first learner."""

    wants_offer: bool = False  # The learner answers with `OfferBase` instead, and is then asked again.
    omitted: tuple[tuple[str, int], ...] = ()  # The syncer has found this many leading values of these tensors.


@dataclass(frozen=True, kw_only=True)
class SendProbes:
    """Asks a learner to repeat the probes with which it answered :class:`Welcome`."""


@dataclass(frozen=True, kw_only=True)
class SendContentKeys:
    """Asks a learner to repeat its ``Hello`` with the keys by which a run of release 0.5.0 knows local files."""


@dataclass(frozen=True, kw_only=True)
class Refused:
    """Tells a learner that the syncer has rejected it, and why."""

    reason: str  # The text gives the cause and the remedy.
    is_evicted: bool = False
    is_run_lost: bool = False  # The learner may hold the only current model.
    is_final: bool = False  # The same command would be rejected again.


@dataclass(frozen=True, kw_only=True)
class Start:
    """Tells a learner to start training. It is sent once enough learners have the initial parameters."""

    outer_step: int  # The run has reached this step.


@dataclass(frozen=True, kw_only=True)
class Ask(Stamped):
    """Asks a learner to send its update for a fragment at the next step boundary."""

    round: RoundId
    fragment_index: int
    version: Version = _NO_VERSION  # A diverged learner must hold at least this version before it answers.
    wire_format: str = ""  # The update uses this format, or that of `Welcome` if it is empty.
    interval_steps: int = 0  # If links make it longer than H, this learner's updates of a fragment are so far apart.
    asked_at: float | None = None  # The syncer's clock had this time, from which it measures an answer that is late.
    slowdown: float = 1.0  # If its copies are limited, this learner's steps take this many times as long as the run's.


@dataclass(frozen=True, kw_only=True)
class DataLease:
    """Assigns ranges of training examples to a learner, in reply to a :class:`DataRequest`."""

    number: int
    leases: tuple[Lease, ...]  # These are for this learner alone.
    is_scarce: bool  # The free positions or files are running out.
    spare: tuple[Spare, ...]  # The learner may read these if the next lease is late.
    readers: tuple[int, ...]  # These learners share the dataset.
    progress: int  # They have read this many positions.
    num_resolved: int  # The learner need not send this many of its records again.
    is_complete: bool  # The run has completed its epochs.
    revoked: Spans = ()  # The learner must no longer read these positions that it holds.
    watched: Spans = ()  # These held positions may have caused a failure. See `DataRequest.attempt`.
    bookmark: str = ""  # On request, this is the first line of the run's bookmark. See data/leases/bookmark.py.
    bookmark_files: str = ""  # This is its second line, if that has changed.
    starts_pass_early: bool = False  # A reader leaves the rest of a pass to others; see data/leases/file_leases.py.

    @property
    def spans(self) -> Spans:
        """The leased positions."""
        return tuple(span for lease in self.leases for span in lease.spans)


@dataclass(frozen=True, kw_only=True)
class AllMerged:
    """Answers :class:`MayEnd` with the versions to wait for. There are none for a learner whose work is not wanted."""

    versions: tuple[Version, ...]


@dataclass(frozen=True, kw_only=True)
class Evaluate:
    """Requests an evaluation of the global model at the learner's next step boundary."""

    best_score: float | None  # This is the lowest score of the previous evaluations.
    is_final: bool = False  # This request answers `Staying`.


@dataclass(frozen=True, kw_only=True)
class Stay:
    """Tells a learner to evaluate the run's last model before it disconnects."""


@dataclass(frozen=True, kw_only=True)
class UpdateRefused:
    """Notifies a learner that its update was invalid and will not be merged."""

    round: RoundId
    fragment_index: int
    reason: str
    start_over: bool  # The learner must discard its local progress and continue from the global parameters.
    discard_reason: DiscardReason = DiscardReason.FAULT  # It reports the discarded tokens with this reason.


@dataclass(frozen=True, kw_only=True)
class RoundClosed:
    """Notifies learners that a round has closed: pending requests are cancelled and late updates are discarded."""

    round: RoundId
    fragment_index: int
    is_missed: bool = False  # The recipient's update has not arrived. If it does, another `RoundClosed` follows.


@dataclass(frozen=True, kw_only=True)
class Publication(Stamped):
    """Publishes a new version of a fragment.

    The payload is the fp32 value, or the encoded differences of all merges since ``base``, concatenated in order.

    If ``is_offer`` is set, only the checksum is sent, because the learner may already have the same parameters. If its
    own checksum differs, the learner replies with :class:`NeedFull`.
    """

    fragment_index: int
    version: Version
    base: Version | None  # The payload is relative to this version, if `is_difference` is true.
    merged_updates: tuple[tuple[int, str], ...]  # The fragment includes these last updates, by learner id.
    is_offer: bool = False
    closed_round: RoundId | None  # Unmerged updates up to this round will never be merged.
    # The latest merge had this many learners. This field and the following ones are set with the payload.
    num_participants: int = 0
    wire_format: str = ""  # The value, or the last difference, has this format.
    earlier_formats: tuple[str, ...] = ()  # The differences before the last have these formats.
    digest: str = ""  # The learner's copy must have this digest afterwards.
    keeps_local: bool | None = None  # A replay sets this to make the learner repeat the recorded `Applied.keeps_local`.
    catch_up: CatchUp | None = None  # This is set if the payload is made for one learner.
    rounding: Rounding | None = None  # This is set if the payload only approximates the version.
    is_kept: bool = False  # The run is being stopped, so the shard stores the result for the learner's return.

    @property
    def is_difference(self) -> bool:
        """Whether the payload is relative to what the learner holds."""
        return self.rounding.is_difference if self.rounding else self.base is not None


@dataclass(frozen=True, kw_only=True)
class Stop:
    """Tells a learner to stop training at the next step boundary and wait for the final parameters."""

    reason: str


@dataclass(frozen=True, kw_only=True)
class Suspend:
    """Tells a learner to merge its steps, save a checkpoint and exit, because the run is stopped before its end."""

    seconds: float  # The syncer merges updates for this much longer.


@dataclass(frozen=True, kw_only=True)
class TrainUntil:
    """Tells a learner in a replay to pause after ``steps`` inner steps until it receives the next ``TrainUntil``."""

    steps: int


@dataclass(frozen=True, kw_only=True)
class Released:
    """Tells a learner that the final model is saved and that it may exit.

    The optional payload contains the model's final buffers in safetensors format.
    """

    uploads: bool = False  # This learner pushes the model to the Hub.


@dataclass(frozen=True, kw_only=True)
class Waiting:
    """Tells a learner that has nothing to train what the run waits for."""

    text: str


@dataclass(frozen=True, kw_only=True)
class Notice:
    """A warning to show in the learner's log."""

    text: str


# ------------------------------------------------------------------------------------------------- syncer shards


class ShardEndpoint(NamedTuple):
    """The address at which learners reach a syncer shard."""

    shard_index: int
    host: str  # If this is empty, the shard runs on the coordinator's host.
    port: int
    fingerprint: str | None  # Its TLS certificate has this fingerprint.


@dataclass(frozen=True, kw_only=True)
class ShardRoutes:
    """Tells a learner the addresses of the known shards. Sessions are explained in :mod:`hf_diloco.protocol.shards`."""

    session: str
    endpoints: tuple[ShardEndpoint, ...]


@dataclass(frozen=True, kw_only=True)
class Attach:
    """Tells a shard which session the learner's subsequent messages belong to. The payload is empty."""

    session: str


@dataclass(frozen=True, kw_only=True)
class Attached:
    """A shard's reply to :class:`Attach`, listing the fragments that it serves. The payload is empty."""

    session: str
    fragment_indices: tuple[int, ...]


@dataclass(frozen=True, kw_only=True)
class ShardControl(Stamped):
    """Wraps a message from :mod:`hf_diloco.protocol.shard_messages`. The payload is usually empty."""

    body: str


Message = (
    Hello | SupplyFragment | SupplyConstant | SupplyFile | Supplied | Progress | Update | Applied | WasReset | NeedFull
    | NeedConstants | Evaluated | Leaving | Goodbye | Statistic | DataReport | DataRequest | DataLease | Alive
    | SetSchedule | ScheduleApplied | WholeSteps | TrainedExamples | OfferBase | Probe
    | Welcome | SendValues | SendProbes | SendContentKeys | Refused | Start | Ask | Evaluate | UpdateRefused
    | RoundClosed | Publication | Stop | TrainUntil | Released | Notice | Waiting | CheckpointAhead | Suspend
    | ShardRoutes | Attach | Attached | ShardControl | Stay | Staying | MayEnd | AllMerged
)  # fmt: skip


class Send(NamedTuple):
    """An action that tells the syncer to send a message to the given learners."""

    learner_ids: tuple[int, ...]
    message: Message


if not TYPE_CHECKING:
    __getattr__ = moved_attributes(__name__)
