"""Messages with which a learner joins a run."""

import math
from dataclasses import field

from hf_diloco.core.fragments import Additions
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.data_records import DataPlan, DataSpec, FileList
from hf_diloco.protocol.messages.base import Message
from hf_diloco.protocol.messages.measuring import Stamped
from hf_diloco.protocol.messages.versions import Rounding, Version
from hf_diloco.protocol.recipe_batch import RecipePosition
from hf_diloco.protocol.saved_work import SavedWork, Work
from hf_diloco.protocol.schedule import Schedule, StepSpec, TrainingSpec
from hf_diloco.protocol.traits import FrozenTensor, Trait, WeightsOrigin


class DescribesLearner:
    """What follows from the fields that a ``Hello`` shares with its stored copy."""

    shapes: tuple[tuple[str, tuple[int, ...]], ...]
    stands_for: int
    resumed_at: int
    recipe_position: RecipePosition | None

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


class Hello(Message, DescribesLearner):
    """The learner's first message on every connection."""

    incarnation: str  # This identifies the learner process and its run, and stays the same after reconnecting.
    host: str  # Log messages show this hostname and pid.
    shapes: tuple[tuple[str, tuple[int, ...]], ...]  # Each trainable tensor has a canonical name and a shape.
    additions: Additions = ()  # The learner knows that the run has added these of them. See `ExtendLayout`.
    unfrozen: tuple[str, ...] = ()  # This repeats its last `AddParameters`, which may be lost.
    adapters: tuple[str, ...] = ()  # These tensors belong to an adapter, such as LoRA.
    constants_digest: str  # This is a hash of the frozen parameters and persistent buffers.
    digest_alias: str = ""  # A run may know the same tensors by this hash, if it is not empty.
    frozen: tuple[FrozenTensor, ...] | None = None  # These are compared if the hashes differ. `None` means unknown.
    traits: tuple[Trait, ...] = ()  # These describe its libraries, tokenizer, labels and adapter.
    total_steps: int | None  # The script asks for this many steps. With `None`, it accepts the syncer's value.
    steps_from_epochs: bool = False  # `total_steps` is derived from epochs, so it may differ from the run's.
    follows_length: bool = False  # The script trains until the run ends, even if that is after `total_steps`.
    num_shards: int | None  # The script passed this to `shard_dataset`, if it called that.
    library_version: str  # This is `hf_diloco.__version__`.
    global_step: int  # A new process sends 0.
    held: tuple[Version, ...]  # The learner holds these versions of the fragments. A new process holds none.
    applied_at: tuple[int, ...] = ()  # It applied each version at this inner step.
    apply_lag_steps: int = 0  # Its ranks need this many extra steps to share a global update before applying it.
    data: DataSpec | None = None  # The syncer should distribute this training set.
    why_undivided: str = ""  # This clause says why it cannot. It is empty if the user has turned distribution off.
    has_own_data: bool = False  # Its data is a partition, or its user says that no other learner needs to have it.
    other_files: tuple[FileList, ...] = ()  # These answer `SendFileKeys`.
    declares_same_data: bool = False  # Its user says that the run has this training set, whatever its fingerprint.
    bookmark: str = ""  # Its checkpoint holds this `DataLease.bookmark`.
    resumed_at: int = 0  # Its checkpoint was saved at this global step.
    recipe_position: RecipePosition | None = None  # Its checkpoint holds this if it is from a run with a recipe.
    run_key: str = ""  # This comes from the last `Welcome`, or before that from its checkpoint.
    kept: tuple[int, ...] = ()  # These fragments were applied with `Applied.keeps_local`.
    roundings: tuple[Rounding | None, ...] = ()  # How each version in `held` was compressed. None means exact.
    download_seconds_per_byte: float | None = None  # The learner measured this on its previous connection.
    weights_digest: str = ""  # Learners that loaded the same weights send the same digest. It is empty if unknown.
    weights_origin: WeightsOrigin = "unknown"
    saved_by_run: str = ""  # A learner of the run with this key has saved the model that it has loaded.
    has_base_files: bool = False  # Its weights may come from safetensors files that the syncer can get itself.
    saved_work: SavedWork | None = None  # It offers the work of its checkpoint until it has global parameters.
    training: TrainingSpec | None = None  # This is `None` if the optimizer is unknown.
    schedule: tuple[Schedule, int] | None = None  # This repeats its last `ScheduleApplied`, which may be lost.
    step: StepSpec = field(default_factory=StepSpec)
    stands_for: int = 0  # In a simulation, a small model gets the limits of one with this many parameters.
    damping_obstacle: DampingObstacle | None = None  # See `Progress`.

    @property
    def continues_checkpoint(self) -> bool:
        """Whether the syncer has given this process the id of the one that saved its checkpoint."""
        return self.saved_work is not None and self.saved_work.incarnation == self.incarnation

    @property
    def arrivals(self) -> list[list[int]]:
        """For the tape: each version, the inner step at which it was applied, and a 1 if it is in ``kept``."""
        arrivals = [[*version, at_step] for version, at_step in zip(self.held, self.applied_at, strict=False)]
        return [[*arrival, 1] if index in self.kept else arrival for index, arrival in enumerate(arrivals)]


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
    shares_auxiliary: bool = False  # The syncer answers NeedAuxiliary.
    digest_to_check: str = ""  # If the syncer cannot compare the frozen tensors, the learner compares them with this.
    run_key: str = ""  # This identifies the run and its length, so it changes after an extension or a rollback.
    ancestry: Ancestry = field(default_factory=Ancestry)
    weight_decay_factor: float = 1.0  # This applies until the first `SetSchedule`.
    total_tokens: int | None = None  # If this is set, `Schedule.progress` ends training instead of `total_steps`.
    probe_bytes: int = 0  # The learner should send probes of this size.
    has_explicit_steps: bool = False  # `total_steps` was given, instead of inferred from epochs or a scheduler.
    recipe_steps: int | None = None  # The run trains this many steps of its recipe, and ends as one by tokens does.
    has_peers: bool = False  # Other learners train the model too, so this one's parameters are not the global ones.
    wants_files: bool = False  # The learner should send its tokenizer, which is not the one that the run began with.
    unfrozen_names: tuple[str, ...] = ()  # See `Unfrozen`.
    own_step: int | None = None  # A site continues its own count from here. See `SiteSteps`.


class CheckpointAhead(Message):
    """Tells a joining learner that its checkpoint holds steps that the run lacks. It precedes all publications."""

    accounted: tuple[Work, ...] = ()  # Each fragment already includes this work. If it is empty, the rest is lost.


class SendFileKeys(Message):
    """Asks a learner to repeat its ``Hello`` with ``other_files``, because the run knows files by other keys."""

    versions: tuple[int, ...]  # See `FileList.version`.


class AddParameters(Message):
    """Asks the run to train parameters that were frozen. It precedes every update with a step that has changed them."""

    names: tuple[str, ...]


class ExtendLayout(Message):
    """Asks a learner to repeat its ``Hello`` once its fragments have all of the run's additions."""

    additions: Additions


class Refused(Message):
    """Tells a learner that the syncer has rejected it, and why."""

    reason: str  # The text gives the cause and the remedy.
    is_evicted: bool = False
    is_run_lost: bool = False  # The learner may hold the only current model.
    is_final: bool = False  # The same command would be rejected again.
    has_diverged: bool = False  # The run is stopped, because its learners keep losing their work.


class Start(Message):
    """Tells a learner to start training. It is sent once enough learners have the initial parameters."""

    outer_step: int  # The run has reached this step.
