"""Exports the newest merged model of a run: its latest checkpoint with the journal applied. The run is only read."""

import contextlib
import os
import shutil
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import NamedTuple

from safetensors import SafetensorError
from safetensors.torch import save_file
from torch import Tensor

from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.shards import owner_of
from hf_diloco.storage import events
from hf_diloco.storage.auxiliary_journal import read_auxiliary
from hf_diloco.storage.checkpoint import load_tensors
from hf_diloco.storage.fragment_files import fragment_path
from hf_diloco.storage.global_model.auxiliary import of_model
from hf_diloco.storage.global_model.published import PublishedTensors
from hf_diloco.storage.journal import after_merges
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import SavedRun, latest_run
from hf_diloco.syncer.export.model_directory import export_checkpoint
from hf_diloco.syncer.history.continuation import with_merges

_NUM_RETRIES = 3


class Exported(NamedTuple):
    """An exported model.

    Attributes:
        outer_step: Its global step.
        notice: What its user should know about loading it.
        lack: Why it is older than the run's newest merge, if it is.
    """

    outer_step: int
    notice: str | None
    lack: str | None


@dataclass(frozen=True)
class _MergedRun(SavedRun):
    """A checkpoint with later merges. Its tensors are memory-mapped, so they outlive the deletion of their files."""

    fragments: Sequence[Tensor]
    latest_auxiliary: dict[str, Tensor]
    lack: str | None = None
    merges: Sequence[events.Round] = ()

    @property
    def digests(self) -> list[str]:
        latest = {merge.fragment_index: merge.digest for merge in self.merges if not self.includes(merge)}
        return [latest.get(index, digest) for index, digest in enumerate(super().digests)]

    @property
    def auxiliary_tensors(self) -> dict[str, Tensor]:
        return self.latest_auxiliary

    def lazy_tensors(self) -> PublishedTensors:
        return PublishedTensors(self.run_spec.layout, self.fragments.__getitem__)


def export_newest(directory: RunDirectory, latest: SavedRun, out: Path, *, is_durable: bool = True) -> Exported:
    """Export a run's ``latest`` checkpoint with the merges that follow it. See :func:`export_checkpoint`.

    The syncer may be using most of the memory, so the merged fragments are kept in temporary files beside ``out``.

    Raises:
        DiLoCoError: The checkpoint cannot be read, or the model cannot be written.
    """
    out = out.absolute()
    scratch = out.with_name(f".{out.name}.fragments.{os.getpid()}")
    try:
        merged = _merge_latest(directory, latest, scratch)
        notice = export_checkpoint(merged, out, is_durable=is_durable)
    except (OSError, SafetensorError) as error:
        raise DiLoCoError(f"The model could not be written to {out}: {error}") from error
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    return Exported(merged.facts.outer_step, notice, merged.lack)


def _merge_latest(directory: RunDirectory, saved: SavedRun, scratch: Path) -> _MergedRun:
    """Start again from a newer checkpoint if a running syncer has deleted the files of this one meanwhile."""
    for _ in range(_NUM_RETRIES):
        merged = None
        with contextlib.suppress(DiLoCoError):
            merged = _merge(directory, saved, scratch)
            if merged.lack is None:
                return merged
        latest = latest_run(directory)
        if latest is None or latest.facts.tape_bytes == saved.facts.tape_bytes:
            return merged or _merge(directory, saved, scratch)
        saved = latest
    return _merge(directory, saved, scratch)


def _merge(directory: RunDirectory, saved: SavedRun, scratch: Path) -> _MergedRun:
    indices = range(saved.run_spec.layout.num_fragments)
    stored = [load_tensors(saved.fragment_file(index))["published"] for index in indices]
    auxiliary = saved.auxiliary_tensors
    try:
        history = saved.history(directory.tape)
    except DiLoCoError as error:
        reason = f"The model lacks any merges after its checkpoint. {error}"
        return _MergedRun(saved.checkpoint, saved.run_spec, saved.facts, stored, auxiliary, reason)

    # All fragments stop at the first unreadable merge, because fragments of very different ages make a poor model.
    merges = history.merges
    fragments, num_readable = _apply(directory, saved, stored, merges, scratch)
    while num_readable < len(merges):
        merges = merges[:num_readable]
        fragments, num_readable = _apply(directory, saved, stored, merges, scratch)
    facts = with_merges(saved, history, directory.tape, merges).facts if merges else saved.facts
    facts = replace(facts, scores=history.scores)
    states, lack = history.states, None
    if lost := history.merges[num_readable:]:
        states = [state for state in states if state.outer_step <= facts.outer_step]
        journal = _journal_of(directory, saved, lost[0].fragment_index)
        lack = f"The model lacks the last {len(lost):,} merges, because an entry in {journal} is missing or damaged."
        if journal != directory.journal:
            lack += " If that syncer shard has its directory elsewhere, copy its journal there."
    for values, _ in read_auxiliary(directory.journal, states):
        auxiliary.update(of_model(values))
    return _MergedRun(saved.checkpoint, saved.run_spec, facts, fragments, auxiliary, lack, merges)


def _apply(
    directory: RunDirectory, saved: SavedRun, stored: Sequence[Tensor], merges: Sequence[events.Round], scratch: Path
) -> tuple[list[Tensor], int]:
    """Return the fragments after ``merges``, and the number of merges before the first one that cannot be read."""
    shutil.rmtree(scratch, ignore_errors=True)
    fragments = list(stored)
    num_readable = len(merges)
    positions_by_fragment: dict[int, list[int]] = {}
    for position, merge in enumerate(merges):
        if not saved.includes(merge):
            positions_by_fragment.setdefault(merge.fragment_index, []).append(position)
    for index, positions in positions_by_fragment.items():
        journal = _journal_of(directory, saved, index)
        value, num_applied = after_merges(journal, stored[index], [merges[position] for position in positions])
        if num_applied < len(positions):
            num_readable = min(num_readable, positions[num_applied])
        scratch.mkdir(parents=True, exist_ok=True)
        save_file({"published": value}, fragment_path(scratch, index))
        fragments[index] = load_tensors(fragment_path(scratch, index))["published"]
    return fragments, num_readable


def _journal_of(directory: RunDirectory, saved: SavedRun, fragment_index: int) -> Path:
    shard_index = owner_of(fragment_index, saved.run_spec.config.syncer_shards)
    return directory.path / "shards" / str(shard_index) / directory.journal.name if shard_index else directory.journal
