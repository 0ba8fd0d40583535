"""A run as its checkpoints keep it, and what its tape adds to the newest one."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from torch import Tensor

import hf_diloco
from hf_diloco.core.codec import digest
from hf_diloco.core.coverage import Coverage
from hf_diloco.core.data_ledger import DataState
from hf_diloco.core.messages import Version
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.syncer.disk import events
from hf_diloco.syncer.disk.checkpoint import (
    Checkpoint,
    checkpoints_by_step,
    latest_checkpoint,
    load_checkpoint,
    prune_checkpoints,
    save_checkpoint,
    step_name,
)
from hf_diloco.syncer.disk.journal import read_difference
from hf_diloco.syncer.disk.run_directory import RunDirectory, link_tree
from hf_diloco.syncer.disk.run_format import upgrade_metadata
from hf_diloco.syncer.disk.tape import read_events
from hf_diloco.syncer.state import GlobalState, SavedFragment, published_tensors
from hf_diloco.syncer.supply import Supply
from hf_diloco.syncer.terms import Terms

_LINK_FROM_BYTES = 64 << 20  # smaller constants are written anew: each checkpoint then has its own copy of the bytes


class Evaluation(NamedTuple):
    """Of the global model, while the run went on."""

    outer_step: int
    loss: float
    score: float  # what the best is chosen by; lower is better


@dataclass(frozen=True)
class Facts:
    """What a checkpoint keeps besides tensors; taken at one moment, with the tape's size of that moment."""

    incarnation: int
    outer_step: int
    started: bool
    known_learners: list[int]
    accounts: list[dict[str, Any]]
    num_merges: int
    num_participants: int
    tape_bytes: int
    final: bool = False  # these are the values that the run ends with
    running_statistics: list[str] = field(default_factory=list)  # constants that are, as the run began
    norms: list[list[float]] = field(default_factory=list)  # of each fragment's last updates, per inner step
    evaluations: list[Evaluation] = field(default_factory=list)
    bytes_received: int = 0
    bytes_sent: int = 0
    data: DataState = field(default_factory=DataState)
    coverage: tuple[Coverage, ...] = ()


def save_run(
    directory: Path, terms: Terms, state: GlobalState, supply: Supply, facts: Facts, *, earlier: Path | None = None
) -> Path:
    """Write a checkpoint of a run, while it goes on: each fragment is copied by itself, for as long as that takes.

    Constants are taken from the ``earlier`` checkpoint of this run, if there is one.

    Raises:
        DiLoCoError: as :func:`~hf_diloco.syncer.disk.checkpoint.save_checkpoint`.
    """
    described: list[dict[str, Any]] = []
    meta: dict[str, Any] = {
        "library_version": hf_diloco.__version__, "terms": terms.to_dict(), "fingerprint": terms.layout.fingerprint,
        "facts": msgspec.to_builtins(facts), "fragments": described,
    }  # fmt: skip
    num_bytes = sum(tensor.numel() * tensor.element_size() for tensor in supply.constants.values())
    linked = earlier if num_bytes >= _LINK_FROM_BYTES and not supply.settled else None

    def groups() -> Iterator[tuple[str, Mapping[str, Tensor]]]:
        if linked is None:
            yield "constants", supply.constants
        for index in range(state.layout.num_fragments):
            saved = state.save_fragment(index)
            described.append({"version": saved.version, "digest": saved.digest, "merged": dict(saved.merged)})
            tensors = dict(saved.tensors)
            if tensors["value"].equal(tensors["published"]):  # as the run begins, which nobody may do before, and ends
                del tensors["value"]
            yield _group(index), tensors

    unchanged = {"constants": linked} if linked is not None else {}
    return save_checkpoint(directory, facts.outer_step, groups(), meta, supply.files, unchanged=unchanged)


@dataclass(frozen=True)
class SavedRun:
    """One checkpoint of a run, read."""

    checkpoint: Checkpoint
    terms: Terms
    facts: Facts

    @classmethod
    def from_checkpoint(cls, checkpoint: Checkpoint) -> SavedRun:
        """Validate the metadata of a checkpoint.

        Raises:
            DiLoCoError: The metadata is invalid.
        """
        try:
            checkpoint = replace(checkpoint, meta=upgrade_metadata(checkpoint.meta))
            facts = msgspec.convert(checkpoint.meta.get("facts"), Facts)
        except (msgspec.ValidationError, KeyError, TypeError) as error:
            raise DiLoCoError(f"The checkpoint {checkpoint.path} has invalid metadata: {error}.") from None
        return cls(checkpoint, Terms.from_dict(checkpoint.meta["terms"]), facts)

    @property
    def versions(self) -> list[Version]:
        """Of each fragment, as it was copied."""
        return [Version(*described["version"]) for described in self.checkpoint.meta["fragments"]]

    def fragment(self, fragment_index: int) -> SavedFragment:
        described = self.checkpoint.meta["fragments"][fragment_index]
        merged = {int(learner_id): update_id for learner_id, update_id in described["merged"].items()}
        tensors = self.checkpoint.load(_group(fragment_index))
        tensors.setdefault("value", tensors["published"])
        value_digest = digest(tensors["published"]) if described["digest"] is None else described["digest"]
        return SavedFragment(Version(*described["version"]), value_digest, merged, tensors)

    @property
    def constants(self) -> dict[str, Tensor]:
        """Frozen parameters and persistent buffers by name."""
        return self.checkpoint.load("constants")

    def tensors(self) -> dict[str, Tensor]:
        """The published parameters by name."""
        layout = self.terms.layout
        return published_tensors(
            layout, [self.fragment(index).tensors["published"] for index in range(layout.num_fragments)]
        )

    def history(self, tape: Path) -> History:
        """What happened since, by the tape."""
        facts = self.facts
        history = History(
            known_learners=set(facts.known_learners),
            gone_learners={account["learner_id"] for account in facts.accounts} - set(facts.known_learners),
            incarnation=facts.incarnation,
            started=facts.started,
            final=facts.final,
        )
        return history.read(read_events(tape, facts.tape_bytes)) if tape.exists() else history

    def restore(
        self, state: GlobalState, history: History, journal: Path
    ) -> tuple[list[events.Round], list[events.Round]]:
        """Put the values that were published last into ``state``: the checkpoint's, and the journal's on top of them.

        Returns:
            The merges since the checkpoint that are in the values, and those that are lost: of each fragment all from
            the first one on whose difference is missing or torn.
        """
        for index in range(state.layout.num_fragments):
            state.load_fragment(index, self.fragment(index))
        merged: list[events.Round] = []
        lost: list[events.Round] = []
        torn: set[int] = set()  # fragments
        for line in history.merges:
            index, version = line.fragment_index, line.version
            if version > state.versions[index]:  # else the checkpoint had it already when it copied this fragment
                updates = {who.learner_id: who.update_id for who in line.participants}
                difference = None if index in torn else read_difference(journal, line)
                if difference is None or not state.replay(index, difference, version, line.digest, updates):
                    torn.add(index)
                    lost.append(line)
                    continue
            merged.append(line)
        return merged, lost


def keep_for_rollback(directory: RunDirectory, outer_step: int, config: SyncerConfig) -> None:
    """Protect a checkpoint from regular pruning if it is the first one after a multiple of ``save_every``."""
    every, name = config.save_every, step_name(outer_step)
    if every and outer_step // every > max(checkpoints_by_step(directory.joint), default=0) // every:
        link_tree(directory.checkpoints / name, directory.joint / name)
        prune_checkpoints(directory.joint, config.keep_checkpoints)


def run_of_step(directory: RunDirectory, outer_step: int) -> SavedRun:
    """The checkpoint of this outer step.

    Raises:
        ConfigError: there is none.
        DiLoCoError: it is broken.
    """
    paths = checkpoints_by_step(directory.joint) | checkpoints_by_step(directory.checkpoints)
    if outer_step not in paths:
        there = f"there are: {', '.join(map(str, sorted(paths)))}" if paths else "there is none"
        raise ConfigError(f"{directory.checkpoints} holds no checkpoint of step {outer_step}; {there}.")
    return SavedRun.from_checkpoint(load_checkpoint(paths[outer_step]))


def put_newer_aside(directory: RunDirectory, outer_step: int) -> None:
    """Newer checkpoints than the one that the run goes back to are void now, and would win at the next restart."""
    name = step_name(outer_step)
    if not (directory.checkpoints / name).exists():  # a restart looks only there
        link_tree(directory.joint / name, directory.checkpoints / name)
    for kind in (directory.checkpoints, directory.joint, directory.journal):
        for step, path in checkpoints_by_step(kind).items():
            if step > outer_step:
                aside = directory.path / "gone-back" / kind.name / f"{path.name}-{time.time_ns()}"
                aside.parent.mkdir(parents=True, exist_ok=True)
                path.rename(aside)


def latest_run(directory: RunDirectory) -> SavedRun | None:
    """The newest whole checkpoint of a run; None if there is none.

    Raises:
        DiLoCoError: all are broken, or another release wrote them.
    """
    found = latest_checkpoint(directory.checkpoints)
    return None if found is None else SavedRun.from_checkpoint(found)


def traces(tape: Path) -> History:
    """What a tape tells of a run that has no checkpoint, or none any more."""
    return History(set(), set(), incarnation=0).read(read_events(tape) if tape.exists() else ())


def _group(fragment_index: int) -> str:
    return f"fragment-{fragment_index:04d}"


@dataclass
class History:
    """The tape's lines after a checkpoint, in their order, on top of what the checkpoint says."""

    known_learners: set[int]  # who had joined, and not left for good ...
    gone_learners: set[int]  # ... and who had
    incarnation: int  # of the last syncer
    started: bool = False  # the start gate had been opened
    final: bool = False  # the checkpoint holds the final values
    finished: bool = False  # the run came to its end, and its syncer with it
    processes: dict[int, str] = field(default_factory=dict)  # incarnation of the last one of each learner that joined
    merges: list[events.Round] = field(default_factory=list)  # lines of kind ``round`` that still hold
    evaluations: list[Evaluation] = field(default_factory=list)

    def read(self, lines: Iterable[events.Event | events.Line]) -> History:
        for event in events.as_events(lines):
            match event:
                case events.Start():
                    self.incarnation, self.finished = event.incarnation, False
                case events.Join():
                    self.known_learners.add(event.learner_id)
                    self.gone_learners.discard(event.learner_id)
                    self.processes[event.learner_id] = event.incarnation
                case events.Leave(for_good=True):
                    self.known_learners.discard(event.learner_id)
                    self.gone_learners.add(event.learner_id)
                case events.Round():
                    self.merges.append(event)
                    self.started = True
                case events.Evaluation():
                    self.evaluations.append(Evaluation(event.outer_step, event.loss, event.score))
                case events.Recovered():  # merges newer than what the restarted syncer resumed from are void
                    adopted = [fragment.adopted for fragment in event.fragments]
                    self.merges = [one for one in self.merges if one.version <= adopted[one.fragment_index]]
                case events.Finish():
                    self.finished = not event.stopped
        return self

    def forget(self) -> None:
        """Go back to the checkpoint itself: what was merged after it is void, and nobody is waited for."""
        self.merges, self.evaluations, self.processes = [], [], {}
        self.known_learners, self.gone_learners = set(), set()
        self.final = self.finished = False

    @property
    def ended(self) -> bool:
        """Nothing is left to merge."""
        return self.final or (self.started and bool(self.gone_learners) and not self.known_learners)
