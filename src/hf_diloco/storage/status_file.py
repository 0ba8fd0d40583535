"""Defines the run status and its file, ``status.json``, which the syncer rewrites once a second.

Field names are the JSON keys. Numeric fields are also exported as metrics, with their description as the help text.
Every field has a default, so that status files written by other releases can still be read.
"""

import json
import math
import os
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, NamedTuple

import msgspec
from msgspec import Meta, Struct, field

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.overlap.estimate import Overlap
from hf_diloco.errors import DiLoCoError
from hf_diloco.limits import read_json
from hf_diloco.processes.silence import with_silence
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.storage.catalog.scores import CurrentStage, ScriptScore
from hf_diloco.storage.files import flush
from hf_diloco.systems import is_linux

NAME = "status.json"
NO_SYNCER, SILENT = "no syncer", "silent"  # set by the reader: the syncer has died, or has not written recently
STARTING = "starting"  # set by `hf-diloco status`: a new syncer has yet to replace the status of the previous one
OVER = ("finished", "stopped")  # states after which the status no longer changes
DISK_WAIT = "disk"  # the reason of a wait for a write on any syncer shard
_LIVE_VALUES = ("ends_in_seconds", "bytes_received_per_second", "bytes_sent_per_second", "tokens_per_second")
_OMITTED_IF_NONE = ("learners_needed", "learners_here", "host", "pid", "time", "written_at")


def _help(text: str) -> Meta:
    return Meta(description=text)


class Tokens(NamedTuple):
    """What became of the tokens that a run has trained on, averaged over all fragments. Each is counted once."""

    merged: float  # part of the global model
    pending: float  # held by a learner until its next merges
    lost: float  # by a failure
    undone: float = 0.0  # merged, and then discarded by a rollback


class KeptModel(Struct, kw_only=True):
    """The syncer's checkpoint of an evaluated model."""

    checkpoint_step: int
    is_exact: bool  # It has the parameters that were evaluated.
    steps_ahead: float  # This is the mean over the fragments. It is negative if the checkpoint is older.
    has_other_buffers: bool = False  # The learner evaluated with its own buffers, such as batch norm statistics.
    step: int | None = None  # Commands name it by this step of the recipe, if that differs from the global one.
    digest: str | None = None  # This identifies its weights if the step alone leads to another checkpoint.

    @property
    def named_step(self) -> int:
        """The step by which commands name the checkpoint."""
        return self.checkpoint_step if self.step is None else self.step


class BetterModel(Struct, kw_only=True):
    """The global model for which ``--eval-every`` has found the lowest loss of a stage."""

    outer_step: int
    loss: float
    checkpoint_step: int | None = None  # of the checkpoint that was kept for it
    kept: KeptModel | None = None
    stage: str = ""


class ScriptResults(Struct, frozen=True, kw_only=True):
    """The scripts' own evaluations.

    Attributes:
        recent: The latest evaluations, in the order of their arrival.
        best: The best checkpoint that a script has saved in each stage, or its best evaluation if it has saved none,
            beginning with the latest stage.
        best_unsaved: The best evaluation of each stage in which that is better than the saved checkpoint.
        stages: The current stage of each metric.
        warnings: What the summary repeats about the scripts.
    """

    recent: tuple[ScriptScore, ...] = ()
    best: tuple[ScriptScore, ...] = ()
    best_unsaved: tuple[ScriptScore, ...] = ()
    stages: dict[str, CurrentStage] = field(default_factory=dict)
    warnings: tuple[str, ...] = ()

    @property
    def selected(self) -> tuple[ScriptScore, ...]:
        """The best evaluation of each stage, saved or not, beginning with the latest stage."""
        by_stage = {one.stage: one for one in reversed((*self.best_unsaved, *self.best))}
        return tuple(dict.fromkeys(by_stage[one.stage] for one in self.best))

    @property
    def latest(self) -> ScriptScore | None:
        """The evaluation of the final model if there is one, and otherwise that of the latest step."""
        return max(self.recent, key=lambda one: (one.model == "final", one.global_step), default=None)


class LastingSpike(Struct, kw_only=True):
    """A spike of the training loss that has not passed.

    Attributes:
        usual_loss: The loss before the spike.
        loss: The loss when the spike was found.
        last_usual_step: The last global step at which the loss was at its usual level.
        checkpoint_step: The step of the checkpoint that is kept to undo the spike, if there is one.
        repeats_rollback: Whether the last rollback went to the same checkpoint.
    """

    usual_loss: float
    loss: float
    last_usual_step: int
    checkpoint_step: int | None = None
    repeats_rollback: bool = False


class Divergence(Struct, kw_only=True):
    """Why a run was stopped, if its learners kept losing their work.

    Attributes:
        num_resets: The resets since the run last made progress.
        first_step: The global step of the model at the first of them.
        reason: What was wrong with the last update.
        sound_step: The step by which commands name the last checkpoint from before that, if one is left.
    """

    num_resets: int
    first_step: int
    reason: str
    sound_step: int | None = None

    def __str__(self) -> str:
        return (
            f"The training diverges, so the run is stopped. Its learners were reset {self.num_resets:,} times without "
            f"progress, the last one because {self.reason}."
        )


class WaitStatus(Struct, kw_only=True):
    """One thing that the run waits for. ``max_seconds`` is the time until its deadline, if it has one."""

    learner_id: int | None = None
    reason: str = ""  # the value of a `WaitReason`, or `DISK_WAIT`
    lasted_seconds: float = 0.0
    max_seconds: float | None = None


class LearnerStatus(Struct, kw_only=True):
    """Status of one learner. Token counts are cumulative across restarts."""

    learner_id: int = 0
    state: str = ""  # joining, training, idle, finished, absent (disconnected), left (exited gracefully) or unknown
    finished: Annotated[bool | None, _help("Whether the learner completed its training.")] = None
    had_failed: bool | None = None  # When the final model was saved, it was evicted, or absent and unfinished.
    note: str = ""  # why it is not being merged
    host: str = ""
    global_step: Annotated[int | None, _help("Global step that the learner has reached.")] = None
    steps: Annotated[int, _help("Inner steps of the learner's current process.")] = 0
    loss: Annotated[float | None, _help("Latest training loss.")] = None
    tokens_trained: Annotated[int, _help("Tokens trained on.")] = 0
    tokens_merged: Annotated[int, _help("Tokens merged into the global model, averaged over fragments.")] = 0
    tokens_lost: Annotated[int, _help("Tokens that will never be merged.")] = 0
    tokens_overwritten: Annotated[int, _help("Lost tokens whose progress a merged fragment overwrote.")] = 0
    tokens_lost_by_reason: dict[str, int] = field(default_factory=dict)  # by the value of a `DiscardReason`
    restarts: Annotated[int, _help("Restarts of the learner.")] = 0
    has_missed_steps: bool = False  # The run went on between the end of one of its processes and the next.
    missed_steps: int = 0  # It went on for this many global steps.
    own_steps: tuple[int, int] | None = None  # A site with undistributed data has completed the first of the second.
    updates_late: Annotated[int, _help("Updates that missed their merge and were sent again.")] = 0
    updates_refused: Annotated[int, _help("Updates rejected as invalid or faulty.")] = 0
    resets: Annotated[int, _help("Resets to the global parameters because of a fault.")] = 0
    evicted: Annotated[bool, _help("Whether the learner is evicted, as faulty or by the user.")] = False
    hung: Annotated[bool, _help("Whether the learner is connected, but has stopped making progress.")] = False
    tokens_per_second: Annotated[float | None, _help("Training throughput over the last two minutes.")] = None
    mean_tokens_per_second: Annotated[float | None, _help("Throughput over the whole run, without pauses.")] = None
    computing: Annotated[float | None, _help("Fraction of time not spent on synchronization.")] = None
    learning_rate: Annotated[float | None, _help("Latest learning rate of the inner optimizer.")] = None
    wire_format: str | None = None  # of its uploads
    sync_every: Annotated[float | None, _help("Steps between two of the learner's updates of a fragment.")] = None
    needed_bytes_per_second: Annotated[float | None, _help("Download rate needed, if its link is too slow.")] = None
    upload_bytes_per_second: Annotated[float | None, _help("Measured upload bandwidth of its link.")] = None
    download_bytes_per_second: Annotated[float | None, _help("Measured download bandwidth of its link.")] = None
    starting_seconds: Annotated[float | None, _help("Time from joining the run to the first step.")] = None
    training_seconds: Annotated[float | None, _help("Time from the first step to the end of the latest one.")] = None
    finishing_seconds: Annotated[float | None, _help("Time spent in the run after the last step.")] = None

    @property
    def host_name(self) -> str:
        """The name of the learner's machine. ``host`` also has its process ID."""
        return self.host.partition(",")[0]

    @property
    def is_connected(self) -> bool:
        """Whether the learner is connected to the syncer."""
        return self.state not in ("absent", "left")


class Status(Struct, kw_only=True):
    """Status of a run. An empty ``Status()`` is falsy and means that no status has been written yet."""

    version: str | None = None  # of hf-diloco on the syncer
    address: str = ""
    state: str = ""  # waiting, training, no learners, finishing, finished or stopped
    seconds: Annotated[float, _help("Uptime of the syncer process in seconds.")] = 0.0
    run_seconds: Annotated[float | None, _help("Time of the run, with outages and restores, without stops.")] = None
    stopped_seconds: Annotated[float, _help("Time for which the whole run was stopped between its launches.")] = 0.0
    saving_seconds: Annotated[float, _help("Time spent writing the model after the last learner had left.")] = 0.0
    syncer_restarts: Annotated[int, _help("Restarts of the syncer.")] = 0
    outer_step: Annotated[int, _help("Global step of the run.")] = 0
    total_steps: Annotated[int | None, _help("Global step at which the run ends.")] = None
    total_tokens: Annotated[int | None, _help("Length of the run, if it is set in tokens.")] = None
    recipe_steps: Annotated[int | None, _help("Length of the run, if it is set in steps of a recipe.")] = None
    recipe_step: Annotated[int | None, _help("Step of the recipe that the run has reached.")] = None
    recipe_total_steps: Annotated[int | None, _help("Steps that the recipe takes, also in a run by epochs.")] = None
    step_scale: StepScale = field(default_factory=StepScale)
    recipe_batch_size: Annotated[int | None, _help("Examples in one step of the recipe.")] = None
    total_epochs: Annotated[float | None, _help("Length of the run, if it is set in epochs.")] = None
    progress: Annotated[float | None, _help("Share of the run's steps, epochs or tokens that is done.")] = None
    ends_in_seconds: Annotated[float | None, _help("Estimated time remaining in seconds.")] = None
    sync_every: Annotated[int | None, _help("Configured steps between two merges of a fragment.")] = None
    effective_sync_every: Annotated[float | None, _help("Measured steps between two merges of a fragment.")] = None
    bottleneck: str | None = None  # cpu, disk or network, while merges are less frequent than configured
    syncer_cpu_busy: Annotated[float | None, _help("CPU utilization of the busiest shard, from 0 to 1.")] = None
    syncer_disk_busy: Annotated[float | None, _help("Fraction of time that the busiest shard's disk is busy.")] = None
    num_shards: Annotated[int | None, _help("Data shards for shard_dataset.")] = None
    num_partitions: Annotated[int | None, _help("Data shards, if the script calls shard_dataset.")] = None
    num_missing_sites: int = 0  # expected learners that have never joined, if each of the others has its own data
    num_fragments: Annotated[int | None, _help("Fragments that the model is split into.")] = None
    syncer_shards: Annotated[int, _help("Processes that the syncer is split into.")] = 1
    wire_format: str | None = None
    offers_rpc: bool | None = None
    run_date: str | None = None  # the day on which the run began, which the learners' chat templates use
    unavailable_shards: list[int] = field(default_factory=list)  # disconnected or restoring; their fragments wait
    model_bytes: Annotated[int | None, _help("Size of the trainable parameters in fp32.")] = None
    learners_needed: Annotated[int | None, _help("Learners needed to start or merge, while waiting.")] = None
    learners_here: Annotated[int | None, _help("Learners that are ready, while waiting.")] = None
    starts_in_seconds: Annotated[float | None, _help("Seconds until the run starts without missing learners.")] = None
    merges: Annotated[int, _help("Fragment merges so far.")] = 0
    last_participants: list[int] = field(default_factory=list)
    mean_participants: Annotated[float | None, _help("Mean number of learners per merge.")] = None
    bytes_received: Annotated[int, _help("Payload bytes received by the syncer.")] = 0
    bytes_sent: Annotated[int, _help("Payload bytes sent by the syncer.")] = 0
    bytes_received_per_second: Annotated[float | None, _help("Inbound bandwidth over the last two minutes.")] = None
    bytes_sent_per_second: Annotated[float | None, _help("Outbound bandwidth over the last two minutes.")] = None
    projected_bytes: Annotated[int | None, _help("Estimated payload bytes of the whole run, both ways.")] = None
    eval_every: Annotated[int | None, _help("Steps between evaluations of the global model.")] = None
    eval_loss: Annotated[float | None, _help("Latest evaluation loss of the global model.")] = None
    evaluations: list[tuple[int, float]] = field(default_factory=list)  # global step and loss of the latest ones
    best_evaluation: tuple[int, float] | None = None
    saved_model_loss: Annotated[float | None, _help("Evaluation loss of the model saved at the end or a stop.")] = None
    lowest_losses: list[BetterModel] = field(default_factory=list)  # beginning with the latest stage
    better_model: BetterModel | None = None  # the first of those, if it is clearly better than the saved model
    script_results: ScriptResults = field(default_factory=ScriptResults)
    kept_models: dict[str, KeptModel] = field(default_factory=dict)  # for the best evaluations of scripts, by stage
    uploaded_stage: str | None = None  # A learner has uploaded the evaluated weights of this stage's best model.
    lost_scores: list[ScriptScore] = field(default_factory=list)  # These are better, but their weights are gone.
    missing_best: ScriptScore | None = None  # A script has selected and saved it, but the run's model is another one.
    setting_warnings: list[str] = field(default_factory=list)  # The run has overridden these settings of scripts.
    mirror_step: Annotated[int | None, _help("Global step of the newest copy in the mirror.")] = None
    mirror_age_seconds: Annotated[float | None, _help("Age of the mirror's newest copy, or time without any.")] = None
    mirror_error: str | None = None  # why the last upload failed
    coverage: tuple[Coverage, ...] = ()  # per dataset; empty if coverage is not tracked
    overlap: Overlap | None = None  # measured on a sample of the trained examples
    learners: list[LearnerStatus] = field(default_factory=list)
    peak_learners: Annotated[int, _help("Largest number of learners that were connected at once.")] = 0
    departed_learners: Annotated[int, _help("Learners that left long ago and are no longer listed.")] = 0
    departed_tokens_trained: Annotated[int, _help("Tokens that those learners trained on.")] = 0
    departed_tokens_merged: Annotated[int, _help("Tokens of those learners that were merged.")] = 0
    tokens_planned: Annotated[int | None, _help("Estimated tokens if every learner takes every step.")] = None
    tokens_undone: Annotated[int, _help("Merged tokens that rollbacks have discarded.")] = 0
    host: str | None = None
    pid: int | None = None
    time: Annotated[float | None, _help("Unix time of this status.")] = None
    written_at: Annotated[float | None, _help("Unix time of the last status of an unresponsive syncer.")] = None
    participation: Annotated[float | None, _help("Share of the training learners that recent merges included.")] = None
    participation_warning: str | None = None  # the cause and the remedy, if the share since the syncer started is low
    batch_growth: Annotated[float | None, _help("Mean combined batch, relative to the recipe's.")] = None
    # The saved model has these buffers and frozen parameters from an earlier step, which is 0 for the initial value.
    outdated_tensors: dict[str, int] = field(default_factory=dict)
    # The saved model is an average of models that were long apart, which needs this much more training.
    num_repair_steps: int = 0
    loss_spikes: Annotated[int, _help("Spikes of the training loss since the syncer started.")] = 0
    lasting_spike: LastingSpike | None = None
    later_spike: LastingSpike | None = None  # If several spikes have not passed, this is the newest.
    divergence: Divergence | None = None
    stopped_early: Annotated[bool, _help("Whether the script of a learner has ended its training early.")] = False
    # These describe the first few batches that were skipped as bad data.
    skipped_batches: list[str] = field(default_factory=list)
    # Each eviction has the learner's id and the reason. It stays here when the learner is no longer listed.
    evictions: list[tuple[int, str]] = field(default_factory=list)
    # These are the global steps at which the run was restored from its mirror.
    restored_steps: list[int] = field(default_factory=list)
    seconds_since_merge: Annotated[float | None, _help("Time without a merge. Grows while the run is stalled.")] = None
    stalled_because: str | None = None  # the cause and the remedy, in the state "silent"
    waits: list[WaitStatus] = field(default_factory=list)
    wait_notes: list[str] = field(default_factory=list)  # These describe the long waits, with their remedies.
    # These say why the syncer ended without a write, and what is lost.
    unsaved: list[str] = field(default_factory=list)
    automatic_settings: list[str] = field(default_factory=list)  # those that follow the links
    step_seconds: Annotated[float | None, _help("Duration of a step on the learner that sets the pace.")] = None
    merges_damped: Annotated[int, _help("Merges of updates that were trained at a damped learning rate.")] = 0
    damping_obstacles: dict[str, int] = field(default_factory=dict)  # merges, by the value of a `DampingObstacle`
    damping: str | None = None  # how much was whitened and damped, or why not and the remedy, if it was needed

    @property
    def step(self) -> int:
        """The step that people read. The other steps in the status are global ones, which ``step_scale`` converts."""
        return self.step_scale.step(self.outer_step) if self.recipe_step is None else self.recipe_step

    @property
    def is_local(self) -> bool:
        """Whether the status was written on this machine."""
        return is_linux() and self.host == os.uname().nodename

    @property
    def waits_for_disk(self) -> bool:
        """Whether the merges, the last checkpoint or the export wait for the disk of a syncer shard."""
        return any(wait.reason == DISK_WAIT for wait in self.waits)

    @property
    def is_behind(self) -> bool:
        """Whether the merge interval exceeds ``sync_every``, with a 10% tolerance for measurement error."""
        return bool(self.sync_every and (self.effective_sync_every or 0) > 1.1 * self.sync_every)

    @property
    def tokens(self) -> Tokens:
        """The token counts of the whole run, which the status, the summary and the report show."""
        merged = self.departed_tokens_merged + sum(row.tokens_merged for row in self.learners)
        trained = self.departed_tokens_trained + sum(row.tokens_trained for row in self.learners)
        lost = max(self.departed_tokens_trained - self.departed_tokens_merged, 0)
        lost += sum(row.tokens_lost for row in self.learners)
        return Tokens(merged, max(trained - merged - lost, 0), lost, self.tokens_undone)

    @property
    def training_loss(self) -> float | None:
        """The mean of the last training losses, which the summary and the report show."""
        # The loss of a learner that left long ago, or trained the original of a branch, describes an earlier model.
        latest = [row for row in self.learners if self._has_trained_until_now(row)] or self.learners
        losses = [row.loss for row in latest if row.loss is not None and math.isfinite(row.loss)]
        return math.fsum(losses) / len(losses) if losses else None

    def _has_trained_until_now(self, row: LearnerStatus) -> bool:
        # Learners that end together deliver their last steps to different merges.
        is_recent = row.finished is not None and (row.global_step or 0) >= self.outer_step - (self.sync_every or 0)
        return row.learner_id in self.last_participants or (bool(row.finished or is_recent) and not row.evicted)

    def __bool__(self) -> bool:
        return self != Status()

    def to_dict(self) -> dict[str, Any]:
        """Return the status as a JSON-serializable dict."""
        values: dict[str, Any] = msgspec.to_builtins(self, enc_hook=int)
        if self.state != "waiting" and self.starts_in_seconds is None:
            del values["starts_in_seconds"]
        return {name: value for name, value in values.items() if value is not None or name not in _OMITTED_IF_NONE}


StatusLike = Status | Mapping[str, Any]


def as_status(values: StatusLike) -> Status:
    """Convert a dict to a :class:`Status` if needed. Raise ``DiLoCoError`` if it is invalid."""
    try:
        return msgspec.convert(values, Status)
    except msgspec.ValidationError as error:
        raise DiLoCoError(f"The status of the run cannot be read: {error}") from None


def write_status(path: Path, status: Mapping[str, Any]) -> None:
    """Write the status file atomically, adding the current host, process ID and time."""
    temporary = path.with_suffix(".tmp")
    temporary.write_text(json.dumps({**status, "host": os.uname().nodename, "pid": os.getpid(), "time": time.time()}))
    if status.get("state") in OVER:  # no later status would replace one that a power failure has emptied
        flush(temporary)
    temporary.replace(path)


def load_status(path: Path) -> dict[str, Any]:
    """Load and validate the status file, and return it as a dict.

    If the syncer has died or has not updated the file recently, ``state`` is changed to say so and ``written_at`` is
    added. If the syncer is not running, outdated throughput values and learner states are also reset.

    Raises:
        OSError: If the file cannot be read.
        ValueError: If the file does not contain a valid status.
    """
    with path.open("rb") as file:
        values: dict[str, Any] = read_json(file.fileno())
        written_at = os.fstat(file.fileno()).st_mtime
    try:
        status = msgspec.convert(values, Status)
    except msgspec.ValidationError as error:
        raise ValueError(f"{path}: {error}") from None
    values = with_silence(values, path.parent, written_at)
    if status.state not in OVER and status.is_local and status.pid and not _is_running(status.pid):
        values |= {"state": NO_SYNCER, "written_at": written_at, "stalled_because": None}
    return without_live_values(values)


def without_live_values(values: dict[str, Any]) -> dict[str, Any]:
    """If the syncer is silent or not running, reset the throughput values and the states of a status in place."""
    if values.get("stalled_because"):
        values["state"] = SILENT
    if values.get("state") in ("stopped", NO_SYNCER, SILENT):
        values |= {name: None for name in _LIVE_VALUES if name in values}
        values |= {name: [] for name in ("waits", "wait_notes") if name in values}
        for learner in values.get("learners", ()):
            learner |= {name: None for name in _LIVE_VALUES if name in learner}
            if learner.get("state") in ("joining", "training", "idle"):
                learner |= {"state": "unknown" if values["state"] == SILENT else "absent", "note": ""}
    return values


def learners_that_ended_here(path: Path) -> set[int]:
    """Return the learners that last ran on this machine, and had disconnected when the status file was written."""
    try:
        status = as_status(read_json(path))
    except OSError, ValueError, DiLoCoError:
        return set()
    return {row.learner_id for row in status.learners if row.host_name == os.uname().nodename and not row.is_connected}


def _is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError, OverflowError:
        return False
    except PermissionError:  # it belongs to another user
        pass
    return True
