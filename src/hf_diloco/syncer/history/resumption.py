"""Decides from which checkpoint, and with which settings, a syncer continues the run in its directory."""

import contextlib
import dataclasses
import json
import math
import shlex
from collections.abc import Sequence
from typing import Any

from hf_diloco.core.settings import MAY_CHANGE, SyncerConfig, copy_settings
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.messages import Version
from hf_diloco.storage import events
from hf_diloco.storage.catalog.catalog import Catalog
from hf_diloco.storage.checkpoint import step_name
from hf_diloco.storage.evaluated import ambiguity_warning, keep_evaluated, stored_in
from hf_diloco.storage.files import exists, write_whole
from hf_diloco.storage.migrations.directory import downloaded_generation, end_pending_rollback, pending_rollback
from hf_diloco.storage.rollback import Rollback, last_rollback
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.storage.saved_run import History, SavedRun, archive_newer_checkpoints, latest_run, run_at_step
from hf_diloco.storage.tape import Tape, read_events
from hf_diloco.syncer.history import continuation
from hf_diloco.syncer.history.extension import check_unit
from hf_diloco.syncer.history.recipe_position import last_merged_step, stored_recipe_position
from hf_diloco.syncer.status.accounting import Ledger


class Resumption:
    """The stored run that a syncer starts from. The run is not changed before :meth:`begin`.

    Attributes:
        saved: The checkpoint, or ``None`` for a new run. For a rollback, it is the base that is yet to be committed.
        history: The events since that checkpoint.
        incarnation: The sequence number of this syncer process.
        num_restarts: How many syncer processes of the run have died, as opposed to being stopped.
        catalog: The scores and the best models.
        warnings: What the user should know about the start.

    Raises:
        ConfigError: No checkpoint matches ``go_back_to``, or the run cannot have the requested length.
        DiLoCoError: All checkpoints are damaged.
    """

    def __init__(
        self,
        config: SyncerConfig,
        directory: RunDirectory,
        go_back_to: int | None = None,
        *,
        skip_data: bool = False,
        epochs: float | None = None,
        weights: str | None = None,
    ) -> None:
        self.warnings: list[str] = []
        self._config = config
        self._directory = directory
        self._weights = weights
        if weights is not None and go_back_to is None:
            raise ConfigError("--weights requires --rollback-to.")
        self._rollback = self._choose_rollback(go_back_to, skip_data=skip_data)
        latest = latest_run(directory)
        self._base = self._choose_base(latest)
        self.saved = self._base or latest
        # Each shard deletes its own old checkpoints, so only the shards know whether such a rollback is possible.
        self._needs_shards = bool(
            self._rollback and self._base and config.syncer_shards > 1 and not self._base.is_complete
        )
        self.history = self._read_tape_alone() if self.saved is None else self._read_history(self.saved)
        history = self.history
        self.catalog = self.saved.catalog(history) if self.saved else Catalog(history.scores, history.ancestry, ())
        self.incarnation = self.history.next_incarnation
        self.num_restarts = self.history.num_restarts + self.history.is_running
        self._epochs = epochs
        # Only a --total-steps that is given now can contradict the unit of the run.
        is_stored = self.saved is not None and config.total_steps == self._stored_steps()
        options = dataclasses.replace(config, total_steps=None) if is_stored else config
        check_unit(self.saved.run_spec if self.saved else None, options, epochs)
        self._resized = None if self.saved is None or self.history.final else self._resize(self.saved)

    def _choose_rollback(self, go_back_to: int | None, *, skip_data: bool) -> Rollback | None:
        last = last_rollback(self._directory)
        pending = pending_rollback(self._directory.path)
        if go_back_to is None:
            if skip_data:
                raise ConfigError("--skip-data requires --rollback-to.")
            return None if pending is None else Rollback(pending, last.skips_data)
        if pending is None and last.number and last.step == go_back_to and (last.skips_data or not skip_data):
            run_dir = shlex.quote(str(self._directory.path))
            self.warnings.append(
                f"The run was already rolled back to step {go_back_to:,}, so it resumes from its last merge. To roll "
                f"back to the same step again, stop it and run `hf-diloco reset last-rollback {run_dir}`."
            )
            return None
        return Rollback(go_back_to, skip_data)

    def _choose_base(self, latest: SavedRun | None) -> SavedRun | None:
        directory = self._directory
        base = None
        generation = downloaded_generation(directory.path)
        if latest and generation and generation > continuation.generation_of(latest.history(directory.tape)):
            latest = base = continuation.restored(directory, latest, generation)
        if self._rollback is not None:
            step = self._rollback.step
            target = run_at_step(directory, step, self._weights)
            if self._weights is None and (warning := ambiguity_warning(directory, target.facts.outer_step, step)):
                self.warnings.append(warning)
            base = continuation.rolled_back(directory, latest or target, target, skips_data=self._rollback.skips_data)
        return base

    def _read_tape_alone(self) -> History:
        history = History()
        for event in read_events(self._directory.tape) if self._directory.has_tape else ():
            if isinstance(event, events.Round):
                raise ConfigError(
                    f"The run has trained, but cannot resume, because {self._directory.checkpoints} is empty. Restore "
                    "a checkpoint from a backup, or start a new run with another --run-dir. That run can begin from "
                    f"a learner's checkpoint, or from any model in {self._directory.model}."
                )
            if isinstance(event, events.Start):
                history.incarnation = event.incarnation
        with contextlib.suppress(OSError):  # the first checkpoint reports a full disk
            history.ancestry = Ancestry(self._directory.read_or_make_run_id())
        return history

    def _read_history(self, saved: SavedRun) -> History:
        directory = self._directory
        if not directory.has_tape:
            self.warnings.append(
                f"{directory.tape} is missing. The merges after the checkpoint of step {saved.step:,} are "
                "lost, and those steps will be trained again."
            )
        history = saved.history_in(directory)
        restore = history.ancestry.last("restore")
        if restore is not None and restore.incarnation > history.incarnation and not history.final:
            step = saved.facts.scale.step(restore.outer_step)
            self.warnings.append(
                f"The run was restored from its mirror at step {step:,}. Later merges are lost, and are "
                "trained again unless the learners count the epochs of their own shards."
            )
        return history

    def _stored_steps(self) -> Any:
        """Return the ``--total-steps`` of the previous syncer, if any."""
        try:
            return json.loads(self._directory.config.read_bytes()).get("total_steps")
        except OSError, ValueError:
            return None

    def _resize(self, saved: SavedRun) -> RunSpec | None:
        """Return the run's description with the length that the syncer's options set, if that differs."""
        run_spec, steps = saved.run_spec, self._config.total_steps
        if run_spec.config.total_tokens is not None:
            return self._resize_tokens(saved)
        reached = last_merged_step(saved, self.history)
        if run_spec.length.unit is Unit.RECIPE_STEPS:
            reached = round(stored_recipe_position(saved, self.history))
        if steps not in (None, run_spec.config.total_steps) and (
            steps != self._stored_steps() or (steps > reached and not _may_be_outdated(steps, run_spec))
        ):
            if steps <= reached:
                raise ConfigError(f"--total-steps {steps} is too low: the run has reached step {reached:,}.")
            return run_spec.with_length(steps, is_explicit=True)
        epochs = math.nan
        with contextlib.suppress(OSError, ValueError):
            epochs = self._epochs or float(self._directory.epochs.read_bytes())
        if run_spec.num_epochs not in (None, epochs) and math.isfinite(epochs):
            if (resized := run_spec.with_length(epochs)).last_step > reached:
                return resized
            self.warnings.append(f"The run is beyond --epochs {epochs:g}, so it keeps its {run_spec.num_epochs:g}.")
        return None

    def _resize_tokens(self, saved: SavedRun) -> RunSpec | None:
        total_tokens = self._config.total_tokens
        if total_tokens is None or total_tokens == saved.run_spec.length.amount:
            return None
        ledger = Ledger.of_checkpoint(saved, self.history, self.history.merges)
        if total_tokens <= (num_merged := ledger.tokens_merged):
            raise ConfigError(f"--total-tokens {total_tokens} is too low: the run has {num_merged:,} already.")
        return saved.run_spec.with_length(total_tokens)

    def extend(self, run_spec: RunSpec, tape: Tape, *, has_new_data: bool = False) -> None:
        """Reopen the finished run with the length of ``run_spec``. Call :meth:`begin` next."""
        assert self.saved is not None
        event = events.Extended(
            total_steps=run_spec.last_step, num_epochs=run_spec.num_epochs, has_new_data=has_new_data
        )
        tape.record(event, durable=True)
        if run_spec.num_epochs is not None and exists(self._directory.epochs):  # a resume would return to its value
            write_whole(self._directory.epochs, str(run_spec.num_epochs))
        self.saved = self._base = continuation.extended(
            self._directory, self.saved, run_spec, has_new_data=has_new_data
        )
        self.history = self.saved.history_in(self._directory)
        self.catalog = self.saved.catalog(self.history)

    def begin(self, tape: Tape) -> SavedRun:
        """Return the checkpoint to resume, with the new settings. Call :meth:`confirm` once the shards have it."""
        if not self._needs_shards:
            self._commit(tape)
        saved = self.saved
        assert saved is not None
        run_spec = self._resized or saved.run_spec
        if self._resized is not None:
            tape.record(events.Extended(total_steps=run_spec.last_step, num_epochs=run_spec.num_epochs))
            saved = saved.with_spec(run_spec)
        config = copy_settings(run_spec.config, self._config, set(MAY_CHANGE) - {"total_steps", "total_tokens"})
        return dataclasses.replace(saved, run_spec=dataclasses.replace(run_spec, config=config))

    def confirm(self, tape: Tape, restored: Sequence[Version]) -> None:
        """Commit a rollback that depends on other shards. Raise ``ConfigError`` if they ``restored`` other versions."""
        if not self._needs_shards:
            return
        assert self.saved is not None
        if [one.outer_step for one in restored] != [one.outer_step for one in self.saved.versions]:
            raise ConfigError(
                f"A syncer shard no longer has its part of step {self.saved.step:,}, so the run was not "
                "rolled back. Choose another step, or resume without --rollback-to."
            )
        self._commit(tape)

    def _commit(self, tape: Tape) -> None:
        """Store the base checkpoint if there is one, and make the checkpoint to resume the last of its directory."""
        saved = self._base.commit() if self._base else self.saved
        assert saved is not None
        # Undone or damaged checkpoints of later steps would be kept in place of the next good ones.
        step, path = saved.checkpoint.outer_step, saved.checkpoint.path
        is_rollback = self._rollback is not None
        if is_rollback:  # The base replaces the regular checkpoint of its step, which may hold another best model.
            keep_evaluated(self._directory, self.catalog.wanted, releases_others=False)
        spared = [one.path for one in self.catalog.stored]
        archive_newer_checkpoints(self._directory, step, path, with_journal=is_rollback, spared=spared)
        self.catalog.end_checkpoint(stored_in(self._directory))
        # The next checkpoint links files from this one, and may release the copy that was loaded.
        last = dataclasses.replace(saved.checkpoint, path=self._directory.checkpoints / step_name(step))
        self.saved = dataclasses.replace(saved, checkpoint=last)
        if self._rollback is not None:
            self._record_rollback(self._rollback, tape)

    def _record_rollback(self, rollback: Rollback, tape: Tape) -> None:
        """Note that the command was carried out. Repeating it before this point is harmless, as nothing has trained."""
        directory = self._directory
        end_pending_rollback(directory.path)
        rollback._replace(number=self.incarnation).save(directory)
        skipped = " The data of the undone steps is skipped." if rollback.skips_data else ""
        tape.warn(
            f"Rolling back to step {rollback.step:,}. Newer checkpoints are moved to {directory.gone_back}." + skipped
        )


def _may_be_outdated(steps: int, run_spec: RunSpec) -> bool:
    """Return whether learners may have changed the length since a syncer was first given ``steps``.

    They never lower it. A higher value was lost with a syncer that died before its first checkpoint.
    """
    is_higher = run_spec.length.unit is Unit.STEPS and steps > run_spec.length.amount
    return run_spec.hello.steps_from_epochs and not is_higher
