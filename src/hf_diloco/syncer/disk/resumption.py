"""Decides from which checkpoint, and with which settings, a syncer continues the run in its directory."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
from dataclasses import replace

import msgspec

from hf_diloco.core.settings import MAY_CHANGE, SyncerConfig
from hf_diloco.data.leases.state import DataState
from hf_diloco.errors import ConfigError
from hf_diloco.links.base import SyncerLinks
from hf_diloco.syncer.admission import RunSpec
from hf_diloco.syncer.data import Distribution
from hf_diloco.syncer.disk import events
from hf_diloco.syncer.disk.checkpoint import checkpoint_paths, replace_meta
from hf_diloco.syncer.disk.files import flush, write_whole
from hf_diloco.syncer.disk.rollback import Rollback, last_rollback, pending_rollback
from hf_diloco.syncer.disk.run_directory import RunDirectory
from hf_diloco.syncer.disk.saved_run import History, SavedRun, archive_newer_checkpoints, latest_run, run_at_step
from hf_diloco.syncer.disk.tape import Tape, read_events
from hf_diloco.syncer.extension import with_epochs, with_steps

# The lost host may have restarted its syncer after its last upload. A restore skips far enough to stay above it.
_INCARNATIONS_PER_GENERATION = 1_000_000


class Resumption:
    """The stored run that a syncer starts from. Nothing is written before :meth:`begin`.

    Attributes:
        saved: The checkpoint, or ``None`` for a new run.
        history: The events since that checkpoint.
        incarnation: The sequence number of this syncer process.
        num_restarts: How many syncer processes of the run have died, as opposed to being stopped.
        warnings: What the user should know about the start.

    Raises:
        ConfigError: No checkpoint matches ``go_back_to``, or the run cannot have the requested length.
        DiLoCoError: All checkpoints are damaged.
    """

    def __init__(
        self, config: SyncerConfig, directory: RunDirectory, go_back_to: int | None = None, *, skip_data: bool = False
    ) -> None:
        self.warnings: list[str] = []
        self._config = config
        self._directory = directory
        self._rollback = self._choose_rollback(go_back_to, skip_data=skip_data)
        self.saved = run_at_step(directory, self._rollback.outer_step) if self._rollback else latest_run(directory)
        if skip_data and self.saved is not None and self.saved.run_spec.hello.data is None:
            raise ConfigError("--skip-data needs a run whose data the syncer distributes. Roll back without it.")
        self.history = self._read_tape_alone() if self.saved is None else self._read_history(self.saved)
        self.incarnation = max(self.history.incarnation, self._restored_incarnation) + 1
        self.num_restarts = self.history.num_restarts + self.history.is_running
        self._resized = None if self.saved is None or self.history.final else self._resize(self.saved)

    def _choose_rollback(self, go_back_to: int | None, *, skip_data: bool) -> Rollback | None:
        last = last_rollback(self._directory)
        pending = pending_rollback(self._directory)
        if go_back_to is None:
            if skip_data:
                raise ConfigError("--skip-data requires --rollback-to.")
            return None if pending is None else Rollback(pending, last.skips_data)
        if pending is None and last.number and last.outer_step == go_back_to and (last.skips_data or not skip_data):
            self.warnings.append(
                f"The run was already rolled back to step {go_back_to:,}, so it resumes from its last merge. To roll "
                f"back to the same step again, first delete {self._directory.last_rollback}."
            )
            return None
        return Rollback(go_back_to, skip_data)

    @property
    def _restored_incarnation(self) -> int:
        """The incarnation before the first one after a restore from the mirror, or 0."""
        path = self._directory.restored
        return int(path.read_bytes()) * _INCARNATIONS_PER_GENERATION if path.exists() else 0

    def _read_tape_alone(self) -> History:
        history = History(set(), set(), incarnation=0)
        num_merges = 0
        for event in read_events(self._directory.tape) if self._directory.has_tape else ():
            num_merges += isinstance(event, events.Round)
            history.incarnation = event.incarnation if isinstance(event, events.Start) else history.incarnation
        if num_merges:
            self.warnings.append(
                f"{self._directory.checkpoints} is empty, but the event tape has {num_merges:,} merges, so the run "
                "restarts from scratch. To resume it instead, restore a checkpoint from a backup."
            )
        return history

    def _read_history(self, saved: SavedRun) -> History:
        directory = self._directory
        if not directory.has_tape:
            self.warnings.append(
                f"{directory.tape} is missing. The merges after the checkpoint of step {saved.facts.outer_step:,} are "
                "lost, and those steps will be trained again."
            )
        history = saved.history(directory.tape, is_forgotten=self._rollback is not None)
        if self._rollback is None and (restored := self._restored_incarnation):
            # The mirror has no journal. Unlike lost merges, these are known to be gone before any shard is asked.
            versions = saved.versions
            history.merges = [
                merge
                for merge in history.merges
                if merge.version.incarnation > restored or merge.version <= versions[merge.fragment_index]
            ]
            history.is_restored = True
        return history

    def _resize(self, saved: SavedRun) -> RunSpec | None:
        """Return the run's description with the length of ``--total-steps`` or ``--epochs``, if that differs."""
        run_spec, steps = saved.run_spec, self._config.total_steps
        reached = max([saved.facts.outer_step, *(merge.version.outer_step for merge in self.history.merges)])
        before = None
        with contextlib.suppress(OSError, ValueError):
            before = json.loads(self._directory.config.read_bytes()).get("total_steps")
        # An unchanged value can be outdated, because learners may have extended the run.
        if steps not in (None, run_spec.config.total_steps) and (
            steps != before or (steps > reached and not run_spec.hello.steps_from_epochs)
        ):
            if run_spec.num_epochs is not None:
                raise ConfigError("This run's length is in epochs. Change it with --epochs instead of --total-steps.")
            if steps <= reached:
                raise ConfigError(f"--total-steps {steps} is too low: the run has reached step {reached:,}.")
            return with_steps(run_spec, steps, is_explicit=True)
        epochs = math.nan
        with contextlib.suppress(OSError, ValueError):
            epochs = float(self._directory.epochs.read_bytes())
        if run_spec.num_epochs not in (None, epochs) and math.isfinite(epochs):
            if ((resized := with_epochs(run_spec, epochs)).config.total_steps or 0) > reached:
                return resized
            self.warnings.append(f"The run is beyond --epochs {epochs:g}, so it keeps its {run_spec.num_epochs:g}.")
        return None

    def begin(self, links: SyncerLinks, tape: Tape) -> SavedRun:
        """Make :attr:`saved` the newest checkpoint, and return it with the new settings. Call :meth:`commit` next."""
        directory, saved = self._directory, self.saved
        assert saved is not None
        if self._rollback is not None:
            saved = self._roll_back(self._rollback, saved, links, tape)
        elif checkpoint_paths(directory.checkpoints)[-1:] != [saved.checkpoint.path]:
            # Damaged checkpoints of later steps would be kept in place of the next good ones.
            archive_newer_checkpoints(directory, saved.checkpoint.outer_step, saved.checkpoint.path, with_journal=False)
        run_spec = self._resized or saved.run_spec
        if self._resized is not None:
            tape.record(events.Extended(total_steps=run_spec.config.total_steps, num_epochs=run_spec.num_epochs))
            saved = saved.with_spec(run_spec)
        changed = {name: getattr(self._config, name) for name in MAY_CHANGE if name != "total_steps"}
        run_spec.config = dataclasses.replace(run_spec.config, **changed)
        return saved

    def _roll_back(self, rollback: Rollback, saved: SavedRun, links: SyncerLinks, tape: Tape) -> SavedRun:
        directory = self._directory
        # If the syncer exits while waiting for a shard, its successor must not accept the shard's newer merges.
        write_whole(directory.pending_rollback, f"{rollback.outer_step}\n")
        rollback._replace(number=self.incarnation).save(directory)
        if rollback.skips_data:
            data = Distribution(saved.run_spec, links, tape)
            later = self._latest_data(data)
            data.restore(saved.facts.data, (), ())
            data.skip(later)
            meta = {**saved.checkpoint.meta, "facts": msgspec.to_builtins(replace(saved.facts, data=data.snapshot()))}
            saved = SavedRun.from_checkpoint(replace_meta(saved.checkpoint, meta))
        archive_newer_checkpoints(directory, rollback.outer_step, saved.checkpoint.path)
        directory.restored.unlink(missing_ok=True)
        skipped = " The data of the undone steps is skipped." if rollback.skips_data else ""
        tape.warn(
            f"Rolling back to step {rollback.outer_step:,}. Newer checkpoints are moved to {directory.gone_back}."
            + skipped
        )
        return saved

    def _latest_data(self, data: Distribution) -> DataState:
        """Return the state of the data as a plain resume would restore it."""
        latest = latest_run(self._directory)
        assert latest is not None
        tape = self._directory.tape
        data.restore(latest.facts.data, read_events(tape, latest.facts.tape_bytes), latest.history(tape).merges)
        return data.snapshot()

    def commit(self) -> None:
        """Complete a rollback, once the recovered state is on the tape."""
        if self._rollback is not None:
            self._directory.pending_rollback.unlink()
            flush(self._directory.path)
