"""Saves and loads the checkpoints of a run, and reads the events that were recorded after a checkpoint."""

import contextlib
import copy
import logging
import time
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec
from torch import Tensor

import hf_diloco
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.leases.epoch_progress import EpochProgress
from hf_diloco.data.leases.state import DataState
from hf_diloco.data.overlap.sample import TrainedSample
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.learner.position import TOLERATED_STEPS
from hf_diloco.protocol.messages import Version, WeightsId
from hf_diloco.protocol.recipe_batch import RecipeBatch
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, NO_RATE_LIMIT
from hf_diloco.protocol.shard_messages import FragmentInfo
from hf_diloco.protocol.shards import owner_of
from hf_diloco.protocol.sites import SiteSteps
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.protocol.syncer.faults.loss_spikes import RecentLosses
from hf_diloco.protocol.syncer.faults.setbacks import Setbacks
from hf_diloco.storage import events
from hf_diloco.storage.auxiliary_journal import read_auxiliary
from hf_diloco.storage.catalog.catalog import Catalog
from hf_diloco.storage.catalog.scores import Scores
from hf_diloco.storage.checkpoint import (
    Checkpoint,
    checkpoints_by_step,
    checkpoints_with_variants,
    latest_checkpoint,
    load_checkpoint,
    load_tensors,
    read_meta,
    replace_meta,
    save_checkpoint,
    step_name,
)
from hf_diloco.storage.evaluated import prefer_evaluated, stored_in
from hf_diloco.storage.files import exists, link_tree
from hf_diloco.storage.fragment_files import (
    RemoteFragment,
    fragment_path,
    group_name,
    is_complete,
    owned_groups,
    read_fragment,
    stored_fragments,
)
from hf_diloco.storage.global_model.auxiliary import AuxiliaryState, of_model
from hf_diloco.storage.global_model.initialization import InitialModel
from hf_diloco.storage.global_model.published import PublishedTensors
from hf_diloco.storage.global_model.state import GlobalState, SavedFragment
from hf_diloco.storage.journal import journal_entry, replay_journal
from hf_diloco.storage.migrations.runs import with_digests, with_last_rollback
from hf_diloco.storage.migrations.scores import with_stand_ins
from hf_diloco.storage.rollback import all_checkpoints, named_checkpoints, named_fallback, stored_scale
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.run_totals import DampingTotals, FormatCounts, Workload
from hf_diloco.storage.tape import read_events
from hf_diloco.storage.tape_parts import is_intact, tape_exists

logger = logging.getLogger(__name__)

# Smaller auxiliary state is written again, so that each checkpoint has an independent copy.
_LINK_FROM_BYTES = 64 << 20


@dataclass(frozen=True)
class Facts:
    """Checkpoint metadata, including the size of the event tape when the checkpoint was taken."""

    incarnation: int
    outer_step: int
    started: bool
    known_learners: list[int]
    accounts: list[dict[str, Any]]
    num_merges: int
    num_participants: int
    tape_bytes: int
    final: bool = False  # the checkpoint holds the final parameters
    running_statistics: list[str] = field(default_factory=list)  # buffers that still have their initial values
    norms: list[list[float]] = field(default_factory=list)  # per fragment and inner step, of recent updates
    bytes_received: int = 0
    bytes_sent: int = 0
    data: DataState = field(default_factory=DataState)
    coverage: tuple[Coverage, ...] = ()
    num_restarts: int = 0  # of the syncer, after it died
    is_running: bool = True  # a syncer was running at ``tape_bytes``
    gone_learners: list[int] = field(default_factory=list)  # left permanently
    replaced_learners: tuple[int, ...] = ()  # see `Member.has_successor`
    ancestry: Ancestry = field(default_factory=Ancestry)
    trained_sample: TrainedSample = field(default_factory=TrainedSample)
    workload: Workload | None = None  # None if it has not been counted from the start
    global_step: int = 0  # the clock, which is ahead of ``outer_step`` if the last rounds had nothing to merge
    lost_until: int = 0  # the step of the newest merge that a recovery has lost, which a learner may still hold
    missed_stop: list[int] = field(default_factory=list)  # learners that may have trained on after `hf-diloco stop`
    changed_at: dict[str, int] = field(default_factory=dict)  # see `AuxiliaryState`
    outdated_tensors: list[str] = field(default_factory=list)
    has_stopped_early: bool = False  # A learner's script considered the training done.
    formats: FormatCounts = field(default_factory=FormatCounts)
    recent_losses: RecentLosses = field(default_factory=dict)
    loss_datasets: dict[int, str] = field(default_factory=dict)  # The recent losses were measured on these.
    rate_limit: float = NO_RATE_LIMIT
    unfrozen_names: tuple[str, ...] = ()  # see `messages.Unfrozen`
    scores: Scores = field(default_factory=Scores)
    written_for: tuple[WeightsId, ...] = ()  # The checkpoint was written for the evaluations of these weights.
    rate_factor: float = 1.0  # of the latest merge; see protocol/syncer/damping/damper.py
    repaired_at: int = 0  # see protocol/syncer/merging/rivals.py
    is_from_scratch: bool = False  # The run is known to have begun with untrained weights.
    damping: DampingTotals = field(default_factory=DampingTotals)
    scale: StepScale = field(default_factory=StepScale)
    num_recipe_steps: int | None = None  # of the whole run, if they are known
    setbacks: Setbacks = field(default_factory=Setbacks)


def save_run(
    directory: Path,
    run_spec: RunSpec,
    state: GlobalState,
    initial_model: InitialModel,
    facts: Facts,
    *,
    earlier: Path | None = None,
    remote: Callable[[], Mapping[int, RemoteFragment]] = dict,
) -> Path:
    """Write a checkpoint one fragment at a time, so that training can continue in the meantime.

    Unchanged files are hard-linked from the ``earlier`` checkpoint. ``remote`` is a callback that waits for the other
    shards to finish their checkpoints and returns their fragments' metadata.
    """
    described: list[FragmentInfo] = []
    meta: dict[str, Any] = {
        "library_version": hf_diloco.__version__, "terms": run_spec.to_dict(),
        "fingerprint": run_spec.layout.fingerprint, "facts": msgspec.to_builtins(facts), "fragments": described,
    }  # fmt: skip
    num_bytes = sum(tensor.numel() * tensor.element_size() for tensor in initial_model.auxiliary.tensors.values())
    linked = earlier if num_bytes >= _LINK_FROM_BYTES else None

    def groups() -> Generator[tuple[str, Mapping[str, Tensor] | Path]]:
        if linked is None:
            yield "constants", initial_model.auxiliary.tensors
        if initial_model.auxiliary.changed:
            meta["has_changed_constants"] = True
            yield "changed", initial_model.auxiliary.changed
        infos: dict[int, FragmentInfo] = {}
        yield from owned_groups(state, infos)
        others = remote()
        # A shard that has not downloaded its fragments yet has no other copy of them.
        kept = stored_fragments(earlier, {index: other.info for index, other in others.items()})
        for index, other in others.items():
            infos[index] = other.info
            if path := other.path or kept.get(index):
                yield group_name(index), path
        described.extend(infos[index] for index in range(state.layout.num_fragments))

    unchanged = {"constants": linked} if linked is not None else {}
    with closing(groups()) as opened:
        return save_checkpoint(directory, facts.outer_step, opened, meta, initial_model.files, unchanged=unchanged)


def with_auxiliary(meta: Mapping[str, Any], state: AuxiliaryState) -> dict[str, Any]:
    """Return a checkpoint's metadata for other buffers and frozen parameters."""
    facts = meta["facts"] | {
        "changed_at": state.changed_at,
        "running_statistics": sorted(state.running),
        "outdated_tensors": sorted(state.outdated),
    }
    return {**meta, "facts": facts, "has_changed_constants": bool(state.changed)}


def amend_latest(directory: RunDirectory, model: InitialModel) -> None:
    """Replace the changed buffers and frozen parameters of the latest checkpoint atomically, and keep the rest."""
    outer_step, path = max(checkpoints_by_step(directory.checkpoints).items())
    state = model.auxiliary
    meta = with_auxiliary(read_meta(path), state)
    unchanged = {file.stem: path for file in path.glob("*.safetensors") if file.stem != "changed"}
    save_checkpoint(path.parent, outer_step, [("changed", state.changed)], meta, model.files, unchanged=unchanged)


@dataclass(frozen=True)
class SavedRun:
    """A loaded checkpoint of a run."""

    checkpoint: Checkpoint
    run_spec: RunSpec
    facts: Facts
    _verified: set[Path] = field(default_factory=set, init=False, repr=False, compare=False)

    @classmethod
    def from_checkpoint(cls, checkpoint: Checkpoint) -> SavedRun:
        """Validate a checkpoint's metadata. Raise ``DiLoCoError`` if it is invalid."""
        try:
            checkpoint = with_digests(checkpoint)
            facts = msgspec.convert(checkpoint.meta.get("facts"), Facts, str_keys=True)
        except (msgspec.ValidationError, KeyError, TypeError) as error:
            raise DiLoCoError(f"The checkpoint {checkpoint.path} has invalid metadata: {error}.") from None
        return cls(checkpoint, RunSpec.from_dict(checkpoint.meta["terms"]), facts)

    @property
    def directory(self) -> RunDirectory:
        """The directory of the run."""
        return RunDirectory(self.checkpoint.path.parents[1], create=False)

    @property
    def digests(self) -> list[str]:
        """The digest of each fragment, which identify the model."""
        return [fragment["digest"] for fragment in self.checkpoint.meta["fragments"]]

    @property
    def step(self) -> int:
        """The recipe's step at this checkpoint."""
        return self.facts.scale.step(self.facts.outer_step)

    @property
    def versions(self) -> list[Version]:
        """The version of each fragment in this checkpoint."""
        return [Version(*described["version"]) for described in self.checkpoint.meta["fragments"]]

    @property
    def is_complete(self) -> bool:
        """Whether the checkpoint contains all fragment files and digests, so that it can initialize any shard."""
        return is_complete(self.checkpoint.path, self.checkpoint.meta)

    def info(self, fragment_index: int) -> FragmentInfo:
        """Return the metadata of a fragment."""
        return msgspec.convert(self.checkpoint.meta["fragments"][fragment_index], FragmentInfo, str_keys=True)

    def fragment(self, fragment_index: int) -> SavedFragment:
        """Memory-map a fragment from this checkpoint, or from the matching checkpoint of the shard that owns it."""
        return read_fragment(self.fragment_file(fragment_index), self.info(fragment_index))

    def fragment_file(self, fragment_index: int) -> Path:
        """Return the file of a fragment. Raise ``DiLoCoError`` if only a shard on another host has it."""
        path = fragment_path(self.checkpoint.path, fragment_index)
        if (shard := owner_of(fragment_index, self.run_spec.config.syncer_shards)) and not exists(path):
            path = fragment_path(self._shard_checkpoint(shard), fragment_index)
        return path

    def _shard_checkpoint(self, shard_index: int) -> Path:
        own = self.checkpoint.path
        path = own.parent.parent / "shards" / str(shard_index) / own.parent.name / own.name
        if not exists(path):
            step = named_fallback(self.directory)
            fallback = (
                ""
                if step is None
                else f" If the shard's directory is lost, use --checkpoint {step} (to branch, --at {step})."
            )
            raise DiLoCoError(
                f"The checkpoint {own.name} of syncer shard {shard_index} is not in {path.parent}. Copy it there from "
                "the shard's host, choose another checkpoint, or stop the coordinator with Ctrl-C while all shards "
                f"are running: it then collects every fragment.{fallback}"
            )
        if path not in self._verified:
            load_checkpoint(path)
            self._verified.add(path)
        return path

    @property
    def auxiliary_tensors(self) -> dict[str, Tensor]:
        """Frozen parameters and persistent buffers by name."""
        return self._auxiliary("constants") | of_model(self._auxiliary("changed"))

    def _auxiliary(self, group: str) -> dict[str, Tensor]:
        tensors = self.checkpoint.load(group) if group in self.auxiliary_files() else {}
        # An amendment of trained parameters holds only until the run trains them again.
        outdated = () if self.facts.final else self.run_spec.layout.shapes
        return {name: value for name, value in tensors.items() if name not in outdated}

    def auxiliary_files(self) -> dict[str, Path]:
        """Return the files of the auxiliary state, by the name of their group."""
        groups = ["constants", "changed"] if self.checkpoint.meta.get("has_changed_constants") else ["constants"]
        return {group: self.checkpoint.path / f"{group}.safetensors" for group in groups}

    def restore_auxiliary(self, model: InitialModel, history: History, journal: Path) -> None:
        """Load the files and the auxiliary state into ``model``, with the later changes in the journal."""
        model.restore(self._auxiliary("constants"), self.checkpoint.files, self.facts.running_statistics)
        model.auxiliary.update(self._auxiliary("changed"), self.facts.outer_step)
        model.auxiliary.changed_at.update(self.facts.changed_at)
        model.auxiliary.outdated.update(self.facts.outdated_tensors)
        for values, outer_step in read_auxiliary(journal, history.states):
            model.auxiliary.update(values, outer_step)

    def tensors(self) -> dict[str, Tensor]:
        """Return the global parameters of this checkpoint, keyed by parameter name."""
        return self.lazy_tensors().copy()

    def lazy_tensors(self) -> PublishedTensors:
        """Like :meth:`tensors`, but read each tensor when it is looked up."""
        return PublishedTensors(
            self.run_spec.layout, lambda index: load_tensors(self.fragment_file(index))["published"]
        )

    def with_spec(self, run_spec: RunSpec, *, has_new_data: bool = False) -> SavedRun:
        """Return this checkpoint as part of a run of another length. Its files are not changed."""
        data = copy.deepcopy(self.facts.data)
        data.progress = EpochProgress()
        data.set_epochs(run_spec.num_epochs, has_new_data=has_new_data)
        return SavedRun(self.checkpoint, run_spec, replace(self.facts, data=data))

    @property
    def meta(self) -> dict[str, Any]:
        """The metadata that stores :attr:`run_spec` and :attr:`facts`."""
        meta: dict[str, Any] = dict(self.checkpoint.meta)
        meta.update(terms=self.run_spec.to_dict(), facts=msgspec.to_builtins(self.facts))
        meta.pop("is_rebuilt", None)  # A run that continues from a rebuilt checkpoint writes a journal for it.
        return meta

    def commit(self) -> SavedRun:
        """Atomically replace the checkpoint's metadata on disk with :attr:`meta`."""
        return replace(self, checkpoint=replace_meta(self.checkpoint, self.meta))

    def includes(self, merge: events.Round) -> bool:
        """Return whether a merge that the tape records after the start of this checkpoint is part of its weights."""
        return merge.version <= Version(*self.checkpoint.meta["fragments"][merge.fragment_index]["version"])

    def later_events(self, tape: Path) -> Iterator[events.Event]:
        """Yield the events that were recorded after this checkpoint was started."""
        return read_events(tape, self.facts.tape_bytes) if tape_exists(tape) else iter(())

    def history(self, tape: Path) -> History:
        """Read the events after this checkpoint from the tape."""
        facts = self.facts
        history = History(
            known_learners=set(facts.known_learners),
            gone_learners=set(facts.gone_learners),
            replaced_learners=set(facts.replaced_learners),
            incarnation=facts.incarnation,
            started=facts.started,
            final=facts.final,
            rate_limit=facts.rate_limit,
            unfrozen_names=facts.unfrozen_names,
            rate_factor=facts.rate_factor,
            num_restarts=facts.num_restarts,
            is_running=facts.is_running,
            ancestry=facts.ancestry,
            lost_until=facts.lost_until,
            scores=facts.scores,
            setbacks=facts.setbacks,
        )
        return history.read(self.later_events(tape))

    def history_in(self, directory: RunDirectory) -> History:
        """Like :meth:`history`, but with the ancestry from :meth:`ancestry_in` if the tape has none."""
        history = self.history(directory.tape)
        return history if history.ancestry.run_id else replace(history, ancestry=self.ancestry_in(directory))

    def ancestry_in(self, directory: RunDirectory) -> Ancestry:
        """Return this checkpoint's ancestry. If that has no run id, it gets the one of the directory."""
        ancestry = self.facts.ancestry
        if ancestry.run_id:
            return ancestry
        with contextlib.suppress(OSError):  # a full disk must not prevent a resume
            ancestry = ancestry._replace(run_id=directory.read_or_make_run_id())
        return with_last_rollback(ancestry, directory)

    def catalog(self, history: History | None = None) -> Catalog:
        """Match the scores of this checkpoint, or those after its ``history``, with the checkpoints of its run."""
        known = history or self.facts
        scores, stored = known.scores, stored_in(self.directory)
        scores = with_stand_ins(scores, known.ancestry, stored, self.run_spec.config.sync_every)
        catalog = Catalog(scores, known.ancestry, stored)
        catalog.scale = self.facts.scale
        return catalog

    def counts_lost_merges(self, tape: Path) -> bool:
        """Return whether the statistics in this checkpoint include merges that were lost in a later recovery.

        This can happen if a shard was unavailable when the checkpoint was taken and its journal was lost afterwards.
        The statistics can only be counted again if no part of the tape was deleted.
        """
        return is_intact(tape) and any(
            fragment.adopted.outer_step < version.outer_step
            for event in read_events(tape, self.facts.tape_bytes)
            if isinstance(event, events.Recovered)
            for fragment, version in zip(event.fragments, self.versions, strict=True)
        )

    def restore(
        self, state: GlobalState, history: History, journal: Path
    ) -> tuple[list[events.Round], list[events.Round]]:
        """Load the checkpoint into ``state``, replay the journal, and return the restored and the lost merges.

        If a journal entry is missing or corrupted, that merge and all later merges of the same fragment are lost.
        """
        for index in range(state.layout.num_fragments):
            if index in state.remote:
                state.describe(index, self.info(index))
            else:
                state.load_fragment(index, self.fragment(index))
        replay_journal(journal, state, map(journal_entry, history.merges))
        merged = [line for line in history.merges if line.version <= state.versions[line.fragment_index]]
        return merged, [line for line in history.merges if line.version > state.versions[line.fragment_index]]


def run_at_step(directory: RunDirectory, step: int, digest: str | None = None) -> SavedRun:
    """Load the checkpoint that a step of the recipe names, or the one whose weights have ``digest``.

    Raises:
        ConfigError: There is no such checkpoint.
        DiLoCoError: It is damaged.
    """
    if digest is not None:
        scale = stored_scale(directory)
        for one in stored_in(directory):
            if (scale.step(one.outer_step), one.weights.digest) == (step, digest):
                return SavedRun.from_checkpoint(load_checkpoint(one.path))
        raise ConfigError(
            f"{directory.path} has no checkpoint for step {step} with the weights {digest}. "
            "`hf-diloco status` names the best models that the run has now."
        )
    paths = {name: path for name, (_, path) in named_checkpoints(directory).items()}
    if step not in paths and (path := _checkpoint_with_number(directory, step)):
        paths[step] = path
    if step not in paths:
        available = f"Available steps: {', '.join(map(str, sorted(paths)))}" if paths else "It is empty"
        raise ConfigError(f"{directory.path} has no checkpoint for step {step}. {available}.{_best_step(directory)}")
    return SavedRun.from_checkpoint(load_checkpoint(prefer_evaluated(directory, paths[step])))


def _best_step(directory: RunDirectory) -> str:
    """Name the checkpoint of the best model, whose step can differ from that at which a script has evaluated it."""
    status = directory.load_status()
    best = status.script_results.selected
    kept = status.kept_models.get(best[0].stage) if best else None
    if kept is None:
        return ""
    weights = "" if kept.digest is None else f", with --weights {kept.digest}"
    return f" The one for the best model is {kept.named_step}{weights}."


def _checkpoint_with_number(directory: RunDirectory, number: int) -> Path | None:
    """Return the checkpoint whose directory has a number, which is a global step and can differ from the recipe's.

    Raises:
        ConfigError: The two differ so much that the user may have meant either.
    """
    path = all_checkpoints(directory).get(number)
    if path is None:
        return None
    step = stored_scale(directory).step(number)
    if abs(step - number) > max(TOLERATED_STEPS, LENGTH_TOLERANCE * number):
        available = ", ".join(map(str, sorted(named_checkpoints(directory))))
        raise ConfigError(
            f"{directory.checkpoints} has no checkpoint for step {number}. Despite its name, {path.name} holds step "
            f"{step}. Available steps: {available}."
        )
    logger.warning("There is no checkpoint for step %d, so %s is used, which holds step %d.", number, path.name, step)
    return path


def archive_newer_checkpoints(
    directory: RunDirectory,
    outer_step: int,
    source: Path | None = None,
    *,
    with_journal: bool = True,
    spared: Collection[Path] = (),
) -> None:
    """Archive the checkpoints after ``outer_step``, so that a restart loads ``source``, a checkpoint of that step.

    The ``spared`` ones stay if they are in ``evaluated/``, where a restart does not look.
    """
    source = source or all_checkpoints(directory)[outer_step]
    if source != (target := directory.checkpoints / step_name(outer_step)):  # where a restart looks first
        if exists(target):
            _archive(directory, target)
        link_tree(source, target)
    journal = [directory.journal] if with_journal else []
    for kind in (*directory.checkpoint_kinds, *journal):
        for step, path in checkpoints_with_variants(kind):
            if step > outer_step and not (kind == directory.evaluated and path in spared):
                _archive(directory, path)


def _archive(directory: RunDirectory, path: Path) -> None:
    archived = directory.gone_back / path.parent.name / f"{path.name}-{time.time_ns()}"
    archived.parent.mkdir(parents=True, exist_ok=True)
    path.rename(archived)


def latest_run(directory: RunDirectory) -> SavedRun | None:
    """Load the latest intact checkpoint, if any. Raise ``DiLoCoError`` if all are damaged or incompatible."""
    others = (directory.before_spike, directory.hourly, directory.joint, directory.fallback)
    found = latest_checkpoint(directory.checkpoints, *others)
    return None if found is None else SavedRun.from_checkpoint(found)


def read_history(tape: Path, first_byte: int = 0) -> History:
    """Read a run's history from the tape alone, without a checkpoint."""
    return History().read(read_events(tape, first_byte) if tape_exists(tape) else ())


@dataclass
class History:
    """The run's state, reconstructed from a checkpoint and later tape events."""

    known_learners: set[int] = field(default_factory=set)  # joined and have not left permanently
    gone_learners: set[int] = field(default_factory=set)  # left permanently
    incarnation: int = 0  # of the last syncer
    started: bool = False  # training has started
    final: bool = False  # the checkpoint holds the final parameters
    finished: bool = False  # the run ended and the syncer shut down cleanly
    replaced_learners: set[int] = field(default_factory=set)  # see Facts
    processes: dict[int, str] = field(default_factory=dict)  # each learner's latest incarnation
    sites: dict[int, SiteSteps] = field(default_factory=dict)  # as of each site's latest join
    merges: list[events.Round] = field(default_factory=list)  # excluding those that a recovery lost
    num_restarts: int = 0  # of the syncer, after it died
    is_running: bool = False  # the last syncer did not shut down
    ancestry: Ancestry = field(default_factory=Ancestry)
    lost_until: int = 0  # see Facts
    resumed_joins: list[events.Join] = field(default_factory=list)  # those that reported the tokens of a checkpoint
    # By learner and process, the tokens that it had trained when it left. None is the checkpoint's process.
    tokens_at_leave: dict[tuple[int, str | None], int] = field(default_factory=dict)
    training: events.Training | None = None  # the latest
    states: list[events.State] = field(default_factory=list)
    recipe: RecipeBatch | None = None  # This replaces the checkpoint's.
    rate_limit: float = NO_RATE_LIMIT
    scores: Scores = field(default_factory=Scores)
    rate_factor: float = 1.0  # see Facts
    unfrozen_names: tuple[str, ...] = ()  # likewise
    setbacks: Setbacks = field(default_factory=Setbacks)

    def read(self, lines: Iterable[events.Event | events.Line]) -> History:
        for event in events.as_events(lines):
            match event:
                case events.Start():
                    self.incarnation = event.incarnation
                    self.num_restarts += self.is_running
                    self.is_running = True
                    # A syncer that waits for an extension has not reopened the run until it rewrites the checkpoint.
                    self.finished = self.finished and self.final
                case events.Join():
                    self.known_learners.add(event.learner_id)
                    self.gone_learners.discard(event.learner_id)
                    self.replaced_learners.discard(event.learner_id)
                    if event.predecessor is not None:
                        self.replaced_learners.add(event.predecessor)
                    self.processes[event.learner_id] = event.incarnation
                    if event.site is not None:
                        self.sites[event.learner_id] = event.site
                    if event.saved_tokens:
                        self.resumed_joins.append(event)
                case events.Leave():
                    self._record_leave(event)
                case events.Round():
                    self.merges.append(event)
                    if any(update.diverged_at is None for update in event.participants):  # It took an outer step.
                        self.rate_factor = event.damping.rate_factor if event.damping else 1.0
                    self.started = True
                case events.State():
                    self.states.append(event)
                case events.Training():
                    self.training = event
                    self.rate_limit = NO_RATE_LIMIT
                case events.Scheduled():
                    self.rate_limit = event.schedule.rate_limit
                case events.Unfrozen():
                    self.unfrozen_names = event.names
                case events.SetBack():
                    self.setbacks = event.setbacks
                case events.RecipeChosen():
                    self.recipe = event.batch
                case events.Evaluation():
                    self.scores = self.scores.with_evaluation(event.as_score)
                case events.ScriptEvaluation():
                    self.scores = self.scores.with_recent(event.score)
                case events.BestCheckpoint():
                    self.scores = self.scores.with_entry(event.score)
                case events.Stage():
                    self.scores = self.scores.with_stage(event.metric, event.stage)
                case events.Recovered():  # drop merges newer than the recovered versions
                    adopted = [fragment.adopted for fragment in event.fragments]
                    self.merges = [one for one in self.merges if one.version <= adopted[one.fragment_index]]
                    self.lost_until = event.lost_until
                    if event.ancestry is not None:
                        self._adopt(event.ancestry)
                case events.Finish():
                    self.finished = not event.stopped
                    self.is_running = False
                    if self.setbacks.stop_reason:  # The user has been told, and may have changed the recipe since.
                        self.setbacks = Setbacks()
        return self

    def _record_leave(self, event: events.Leave) -> None:
        self.tokens_at_leave[event.learner_id, self.processes.get(event.learner_id)] = event.tokens_trained
        if event.for_good:
            self.known_learners.discard(event.learner_id)
            self.gone_learners.add(event.learner_id)

    def _adopt(self, ancestry: Ancestry) -> None:
        """Take over forks that the checkpoint lacks, which happens if the base checkpoint after it is damaged."""
        for fork in ancestry.forks[len(self.ancestry.forks) :]:
            if fork.kind == "rollback" and fork.incarnation == self.incarnation:
                self.known_learners, self.gone_learners = set(), set()
                self.scores = self.scores.rolled_back(fork.outer_step, Scores())
                self.states = [one for one in self.states if one.outer_step <= fork.outer_step]
                self.final = self.finished = False
                self.setbacks = Setbacks()
        if ancestry.first_incarnation >= self.ancestry.first_incarnation:
            self.ancestry = ancestry

    @property
    def next_incarnation(self) -> int:
        """The sequence number of the next syncer process."""
        return max(self.incarnation + 1, self.ancestry.first_incarnation)

    @property
    def ended(self) -> bool:
        """Whether the run has ended, either because training completed or because all learners left permanently."""
        return self.final or (self.started and bool(self.gone_learners) and not self.known_learners)
