"""The syncer's event loop, which accepts learners and drives a :class:`~hf_diloco.syncer.run.RunCoordinator`."""

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor

from hf_diloco.algorithm.kernels import check_environment
from hf_diloco.algorithm.recipe import check_custom_parts
from hf_diloco.core.factories import require_registered
from hf_diloco.core.fragments import first_difference
from hf_diloco.core.settings import SyncerConfig, config_to_dict
from hf_diloco.data.leases.declaration import resolve_declaration
from hf_diloco.errors import ConfigError, DiLoCoError, MessageError
from hf_diloco.links.base import LinkDown, LinkEvent, Received, SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.shards import COORDINATOR, FIRST_SHARD_LINK_ID
from hf_diloco.protocol.syncer.ending.stages import MERGING, RunPhase
from hf_diloco.protocol.syncer.membership.hangs import only_stalled_remain
from hf_diloco.storage import events
from hf_diloco.storage.global_model.additions import save_with_additions
from hf_diloco.storage.global_model.copies import HeldCopies
from hf_diloco.storage.migrations.streams import in_keys_of_run, missing_key_versions
from hf_diloco.storage.mirror.background import Mirror
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import RunSpec, layout_of
from hf_diloco.storage.saved_run import SavedRun, amend_latest, latest_run
from hf_diloco.storage.status_file import as_status, write_status
from hf_diloco.storage.stop_request import StopRequest
from hf_diloco.storage.tape import Tape
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.export.model_card import add_evaluation, run_facts
from hf_diloco.syncer.export.model_directory import export_model, prepare_export
from hf_diloco.syncer.export.selected import export_selected
from hf_diloco.syncer.guarded_links import GuardedLinks
from hf_diloco.syncer.history.extension import is_longer, longer_spec, spec_for_new_data
from hf_diloco.syncer.history.pending_writes import AbandonedWriteError, Write
from hf_diloco.syncer.history.resumption import Resumption
from hf_diloco.syncer.learners.admission import JoinedRun, check_learner, epochs_mismatch, num_fragments_error
from hf_diloco.syncer.phase import Phase
from hf_diloco.syncer.pump import EventPump
from hf_diloco.syncer.run import RunCoordinator
from hf_diloco.syncer.run_state import Host
from hf_diloco.syncer.shards.capacity import check_capacity, check_resharding
from hf_diloco.syncer.shards.remote import RemoteShards
from hf_diloco.syncer.status.bottleneck import ProcessLoad
from hf_diloco.syncer.status.builder import SyncerProcess, build_status, stored_status
from hf_diloco.syncer.status.run_clock import RunClock
from hf_diloco.syncer.status.scores import selected_score
from hf_diloco.syncer.suspension import Suspension

logger = logging.getLogger(__name__)

_STATUS_EVERY_SECONDS = 1.0
_STOP_POLL_SECONDS = 0.1  # `stop` runs in signal handlers, so it cannot wake the event loop
_STOP_BACKLOG_SECONDS = 1.0  # limits the time for queued events after `stop`, because learners may keep sending
_CLOSE_DRAIN_SECONDS = 5.0
_EXTENDING = "the syncer adds parameters that a script has unfrozen"


class Syncer:
    """The syncer of a training run. If the syncer is sharded, this process is both the coordinator and shard 0.

    Args:
        config: The run's settings.
        links: The connections to learners and shards. :meth:`run` opens and closes them.
        run_directory: The directory for the event tape, checkpoints and model. If it contains a run, it is resumed.
        go_back_to: The step of a checkpoint to roll back to. Ignored if it repeats the run's last rollback.
        may_extend: Whether a finished run continues if it ended early, or a learner has more to train.
        skip_data: Whether the rollback skips the examples of the steps that it undoes.
        epochs: The number of epochs that the run trains. By default, the first learner decides.
        weights: The digest of the checkpoint to roll back to, if its step has several.

    Raises:
        ConfigError: If no checkpoint matches ``go_back_to``, the run cannot be resharded, or memory is insufficient.
        DiLoCoError: If the existing run cannot be resumed.
    """

    def __init__(
        self,
        config: SyncerConfig,
        links: SyncerLinks,
        run_directory: RunDirectory,
        *,
        go_back_to: int | None = None,
        may_extend: bool = False,
        skip_data: bool = False,
        epochs: float | None = None,
        weights: str | None = None,
    ) -> None:
        self.config = config
        check_environment()
        require_registered(config_to_dict(config))
        self._links = GuardedLinks(links)
        self._directory = run_directory
        self._stopping = threading.Event()
        self._num_stops = 0
        self._suspension = Suspension(StopRequest(run_directory.path))
        self._start = time.monotonic()
        self._resumption = Resumption(
            config, run_directory, go_back_to, skip_data=skip_data, epochs=epochs, weights=weights
        )
        self._epochs = epochs
        saved, history = self._resumption.saved, self._resumption.history
        self.has_ended = history.finished
        if saved is not None and (may_extend or not self.has_ended):
            check_resharding(config, run_directory, saved, history)
            check_capacity(saved.run_spec.layout, config, COORDINATOR, None)
            check_custom_parts(saved.run_spec.layout, config)
        self.mirror = Mirror(config, run_directory)
        # A syncer that was stopped after its final checkpoint would otherwise only finish the old length again.
        lengthens = saved is not None and is_longer(saved.run_spec, config, epochs)
        awaits_extension = may_extend and (self.has_ended or (history.final and lengthens))
        if awaits_extension:
            self.phase = Phase.AWAITING_EXTENSION
        else:
            self.phase = Phase.AWAITING_FIRST_LEARNER if saved is None else Phase.RESTORING
        previous_status = run_directory.load_status()
        self._final_status = previous_status if awaits_extension else None
        # A syncer that keeps dying and being restarted must not look like progress.
        self._earlier_merge_at = self._start - (previous_status.seconds_since_merge or 0.0)
        self._run_clock = RunClock(run_directory.clock)
        if saved is not None:
            self._run_clock.resume(previous_status, self._start)
        self._tape: Tape  # set by `run`
        self._pump: EventPump  # set by `run`
        self._shards: RemoteShards | None = None  # set by `run`
        self._run_date: str | None = None  # set by `run`
        self._status_at = 0.0
        self._load = ProcessLoad()
        self._exporter = ThreadPoolExecutor(1, "hf-diloco export")
        self._extended_spec: RunSpec | None = None  # The run adopts this layout before the next event.
        self._run: RunCoordinator  # exists in the phase RUNNING

    def run(self, leave_model: Callable[[], None] | None = None) -> None:
        """Serve learners until the run finishes or :meth:`stop` is called, then export the model.

        Args:
            leave_model: A callback to run after the export, before waiting ``linger_seconds`` for late learners.

        Raises:
            ConfigError: If the first learner's model is incompatible with the settings or too large for this host.
            DiLoCoError: If the listening address is unavailable or the run directory cannot be written.
        """
        backup = self._directory.upgrade()
        saved = self._resumption.saved
        least_bytes = saved.facts.tape_bytes if saved is not None else 0
        self._tape = Tape(self._directory.tape, self._stopping, least_bytes=least_bytes)
        self._tape.gives_up = self._gives_up
        self._run_date = self._tape.run_date
        self._shards = RemoteShards(self.config, self._links, self._directory, self._tape)
        self._pump = EventPump(self._links, self._shards, self._refresh_status)
        try:
            self._links.open()
            self._directory.write_address(self._links.address)
            self._directory.write_config(self.config)
            self._record_start()
            if backup is not None:
                self._tape.warn(f"Upgraded the run directory. The original is in {backup}; delete it to free space.")
            for warning in self._resumption.warnings:
                self._tape.warn(warning)
            self.mirror.announce()
            if self.phase is Phase.RESTORING:
                self._resume()
            self._serve(self._is_ending)
            if self._is_ending():  # not earlier, because the imports take memory
                self._exporter.submit(prepare_export, self._run.initial_model.files)
            self._serve(self._has_final_model)
            if self._stopping.is_set():
                self._handle_backlog()
            if self.phase is Phase.RUNNING:
                self._run.save()
            self._write_status()
            if self.has_model:
                self._export()
            if self._has_final_model():
                self.mirror.request_model_upload()
            self._serve(self._is_over)  # the learners download the final parameters
            if self.has_model:
                self._await_final_evaluation()
            has_ended = self._has_served_learners() or self.phase is Phase.AWAITING_EXTENSION
            self._write_status()
            if leave_model is not None:
                leave_model()
            if has_ended and self.config.linger_seconds:
                logger.info("[syncer] Waiting %g s for late learners (linger_seconds).", self.config.linger_seconds)
                until = time.monotonic() + self.config.linger_seconds
                self._serve(lambda: self._is_over() and time.monotonic() >= until)
                self._write_status()
            self._record_finish(has_ended=has_ended)
            if has_ended:
                self._shards.dismiss()
                HeldCopies(self._directory.path).clear()
            # A stop after the final checkpoint also exits with 0, so no later syncer would upload the model.
            self._finish_mirror(has_ended=has_ended or self._has_final_model())
            if self.phase is Phase.RUNNING and not has_ended:
                self._run.state.copies.flush()
        except AbandonedWriteError:
            self._end_unsaved()
            raise
        finally:
            self._exporter.shutdown()
            if self.phase is Phase.RUNNING:
                self._run.close()
            self._links.close(drain_seconds=_CLOSE_DRAIN_SECONDS)
            self._tape.close()

    def _record_start(self) -> None:
        start = events.Start(
            time=time.time(),
            incarnation=self._resumption.incarnation,
            address=self._links.address,
            config=config_to_dict(self.config),
            run_date=self._run_date,
        )
        self._tape.record(start, durable=True)

    def _gives_up(self) -> bool:
        """Return whether a wait for a disk must end, after a signal or at the deadline of `hf-diloco stop`."""
        return self._num_stops > 0 or self._suspension.is_overdue(time.monotonic())

    def _end_unsaved(self) -> None:
        """Record the stop of a syncer that has given up a write. The learners still get a final model that is saved."""
        if self._has_final_model():
            self._serve(self._is_over)
        self._stopping.set()
        self._write_status()
        with contextlib.suppress(DiLoCoError):  # The tape is on the same disk.
            self._record_finish(has_ended=False)

    def _wait_for_disk(self, is_done: Callable[[], bool]) -> None:
        self._serve(is_done)
        self._pump.wait(is_done)  # after `hf-diloco stop`, which ends the serving but not this wait

    def _await_final_evaluation(self) -> None:
        """Wait for the loss of the exported model, unless a signal has stopped the syncer, and add it to the card."""
        final = self._run.evaluations.final
        self._serve(lambda: self._is_over() and not final.is_pending(time.monotonic()))
        while final.is_running and final.is_pending(time.monotonic()) and not self._num_stops:  # after `hf-diloco stop`
            self._refresh_status()
            event = self._pump.receive(_STOP_POLL_SECONDS)
            if event is not None and event.learner_id == final.staying:
                self._on_link_event(event)
            elif isinstance(event, Received):  # the run is saved, so it admits and merges nothing
                event.release()
        self._save_amendments()
        reports, catalog = self._run.score_reports, self._run.catalog
        self._serve(lambda: self._is_over() and not reports.awaited(time.monotonic()))
        add_evaluation(self._directory.model, catalog, catalog.scores.loss_of(self._run.state.digests))
        self._export_selected()
        if not self.mirror.is_uploading:  # An upload may be reading them.
            self._run.checkpointer.delete_released()

    def _export_selected(self) -> None:
        """Replace the last model with an earlier one that the script has selected. Call this after its last score."""
        self._run.best_upload.close()
        status = as_status(self.status())
        if (score := selected_score(status)) is None:
            return
        self._serve(lambda: not self.mirror.is_uploading)  # An upload reads the files that are replaced here.
        export = partial(export_selected, self._directory, status, score)
        self._run.writes.retry(Write.EXPORT, export, self._wait_for_disk)
        self.mirror.request_model_upload()

    def _save_amendments(self) -> None:
        """Save the checkpoint and the model again if the scripts' last callbacks have changed the model's state."""
        amendments = self._run.amendments
        self._serve(lambda: self._is_over() and not amendments.awaited(time.monotonic()))
        if amendments.apply(self._run.outer_step):
            self._serve(lambda: not self.mirror.is_uploading)  # An upload reads the files that are replaced here.
            amend = partial(amend_latest, self._directory, self._run.initial_model)
            self._run.writes.retry(Write.EXPORT, amend, self._wait_for_disk)
            self._export()
            self.mirror.request_model_upload()
            amendments.confirm()

    def _record_finish(self, *, has_ended: bool) -> None:
        saved = self._resumption.saved
        if self.phase is Phase.RUNNING:
            num_merges, coverage = self._run.ledger.num_merges, self._run.data.coverage()
        elif saved is not None:
            num_merges, coverage = saved.facts.num_merges, saved.facts.coverage
        else:
            num_merges, coverage = 0, ()
        self._tape.record(events.Finish(merges=num_merges, stopped=not has_ended, coverage=coverage), durable=True)

    def _finish_mirror(self, *, has_ended: bool) -> None:
        was_stopping = has_noticed_stop = self._stopping.is_set()

        def gives_up() -> bool:
            nonlocal has_noticed_stop
            self._refresh_status()
            # The first signal may be a preemption, after which the mirror would hold the only copy of the model.
            if self._stopping.is_set() and not has_noticed_stop:
                has_noticed_stop = True
                logger.warning("[syncer] Finishing the upload to the mirror. Press Ctrl-C again to abandon it.")
            return self._num_stops > 1 and not was_stopping

        if warning := self.mirror.finish(is_finished=has_ended, gives_up=gives_up):
            self._tape.warn(warning)
        self._write_status()

    def stop(self) -> None:
        """Ask :meth:`run` to save a checkpoint and return. Safe to call from a signal handler."""
        self._num_stops += 1
        self._stopping.set()

    @property
    def has_model(self) -> bool:
        """Whether the shutdown checkpoint was saved. If so, the model is exported before :meth:`run` returns."""
        return self.phase is Phase.RUNNING and self._run.saved

    def model(self) -> tuple[dict[str, Tensor], dict[str, Tensor], dict[str, bytes]]:
        """Return the trained parameters, frozen parameters and buffers, and configuration files of the model."""
        assert self.phase is Phase.RUNNING, "there is no model before the first learner has joined"
        return (
            self._run.checkpointer.published().copy(),
            self._run.initial_model.auxiliary.tensors,
            self._run.initial_model.files,
        )

    def _export(self) -> None:
        """Write the model in another thread, and meanwhile serve the final parameters."""
        status = as_status(self.status())
        step, num_steps = self._run.outer_step, self._run.run_spec.last_step
        if status.recipe_total_steps:
            step, num_steps = status.recipe_step or 0, status.recipe_total_steps
        facts = run_facts(self._run.run_spec, self._run.ledger, self._run.data.coverage(), step, num_steps)
        members = self._run.view.members
        is_outage = bool(members.connected()) and members.suspended_until is None and not self._has_final_model()
        self._run_clock.begin_saving()
        self._run.close()
        self._run.state.release_optimizer()
        initial_model = self._run.initial_model

        def write() -> str | None:
            values, auxiliary = self._run.checkpointer.published(), initial_model.auxiliary.tensors
            export = self._exporter.submit(
                export_model, values, auxiliary, initial_model.files, self._directory.model, facts
            )
            self._serve(lambda: export.done() or self._is_over())
            wait([export])
            return export.result()

        notice = self._run.writes.retry(Write.EXPORT, write, self._wait_for_disk)
        self._run_clock.stop(time.monotonic(), is_outage=is_outage)
        if notice:
            self._tape.warn(notice)

    def _is_over(self) -> bool:
        return self.phase is Phase.RUNNING and self._run.view.done(time.monotonic())

    def _has_final_model(self) -> bool:
        return self.phase is Phase.RUNNING and self._run.view.phase is RunPhase.FINISHED

    def _is_ending(self) -> bool:
        """Return whether the last updates are on their way, or have been merged."""
        if self.phase is not Phase.RUNNING:
            return False
        rounds = self._run.view
        return bool(rounds.members.resting) or rounds.phase is not RunPhase.TRAINING

    def _has_served_learners(self) -> bool:
        if not self._has_final_model():
            return False
        return self._is_over() or only_stalled_remain(self._run.view.members, time.monotonic())

    def _refresh_status(self) -> None:
        if (now := time.monotonic()) >= self._status_at:
            self._write_status()
            self._status_at = now + _STATUS_EVERY_SECONDS

    def _serve(self, is_done: Callable[[], bool]) -> None:
        while not self._stopping.is_set() and not is_done():
            self._refresh_status()
            self.mirror.poll(self._tape)
            now = time.monotonic()
            wake_at = self._run.wake_at(now) if self.phase is Phase.RUNNING else math.inf
            event = self._pump.receive(max(min(self._status_at, wake_at, now + _STOP_POLL_SECONDS) - now, 0.0))
            self._advance(event)
            if self.phase is Phase.RUNNING:
                self._run.poll_checkpoints(time.monotonic())
            if self._suspension.poll(self._run if self.phase is Phase.RUNNING else None, self._tape, time.monotonic()):
                self._stopping.set()

    def _handle_backlog(self) -> None:
        """Handle the events that are already queued, such as the last reports of learners that have just exited."""
        deadline = time.monotonic() + _STOP_BACKLOG_SECONDS
        while self.phase is Phase.RUNNING and time.monotonic() < deadline:
            event = self._pump.receive(0.0)
            if event is None:
                return
            self._advance(event)

    def _advance(self, event: LinkEvent | None) -> None:
        """Handle an event, or the timeouts if there is none, and then the reports of the shards."""
        if event is not None:
            self._on_link_event(event)
        if self._extended_spec is not None:
            self._extend_layout()
        if self.phase is not Phase.RUNNING:
            return
        is_goodbye = isinstance(event, Received) and isinstance(event.message, ms.Goodbye)
        if (is_goodbye or isinstance(event, LinkDown)) and self._run.run_spec.hello.num_shards:
            # A replacement may ask for its id at once, and the status file decides which partition lacks a reader.
            self._status_at = 0.0
        if event is None and not self._pump.shards.reports:
            if not self._run.view.started and (num_learners := self._directory.read_possible_learners()):
                self._run.rounds.await_at_most(num_learners)
            self._run.tick()
        self._run.poll()
        if self._run.has_lost_first_learner:
            self._run.abandon()
            self.phase = Phase.AWAITING_FIRST_LEARNER
            del self._run

    def _on_link_event(self, event: LinkEvent) -> None:
        if isinstance(event, Received):
            try:
                if isinstance(event.message, ms.Hello):
                    self._on_hello(event.learner_id, event.message)
                elif self.phase is Phase.RUNNING and isinstance(event.message, ms.AddParameters):
                    if self._run.is_connected(event.learner_id):
                        self._request_parameters(event.learner_id, event.message.names)
                elif self.phase is Phase.RUNNING:
                    self._run.take(event.learner_id, event.message, event.payload)
            except Exception as error:
                if self._is_own_failure(error):
                    raise
                self._drop_sender(event.learner_id, error)
            finally:
                event.release()
        elif isinstance(event, LinkDown) and self.phase is Phase.RUNNING:
            self._run.disconnect(event.learner_id, event.reason)

    def _is_own_failure(self, error: Exception) -> bool:
        """Return whether an error must end the syncer, as that of a merge does, whichever message has set it off."""
        if self.phase is Phase.RUNNING and self._run.has_failed:
            return True
        return isinstance(error, DiLoCoError) and not isinstance(error, MessageError)

    def _drop_sender(self, learner_id: int, error: Exception) -> None:
        """Disconnect a learner whose message has raised an error. One learner's message must not end the run."""
        if isinstance(error, MessageError):
            self._reject(learner_id, str(error))
            self._links.drop(learner_id, str(error))
        else:
            logger.error("[syncer] Failed to handle a message from learner %d.", learner_id, exc_info=error)
            self._links.drop(learner_id, f"the syncer could not handle a message: {error!r}")

    def _on_hello(self, learner_id: int, hello: ms.Hello) -> None:
        if self.phase is Phase.AWAITING_EXTENSION:
            self._reopen(learner_id, hello)
        if self.phase is Phase.RESTORING:
            self._resume()
        if self.phase is Phase.AWAITING_FIRST_LEARNER:
            self._begin(learner_id, hello)
        if self.phase is Phase.RUNNING:
            self._admit(learner_id, hello)

    def _admit(self, learner_id: int, hello: ms.Hello) -> None:
        if versions := missing_key_versions(self._run.data.state, hello):
            self._links.send([learner_id], ms.SendFileKeys(versions=versions))
            return
        hello = in_keys_of_run(self._run.data.state, hello)
        if refusal := self._run.refusal_by_history(hello):
            if refusal.is_run_lost:
                self._reject_other_run(learner_id, hello, refusal.reason)
            else:
                self._reject(learner_id, refusal.reason)
            return
        admission = check_learner(self._run.as_joined(), learner_id, hello)
        if admission.rejection_reason:
            # A learner that was running may read the new settings of the run when it restarts.
            self._reject(learner_id, admission.rejection_reason, is_final=not hello.held)
        elif self._request_parameters(learner_id, [*dict(hello.shapes), *hello.unfrozen]):
            return
        elif hello.additions != (additions := self._run.run_spec.hello.additions):
            self._links.send([learner_id], ms.ExtendLayout(additions=additions))
        elif difference := first_difference(self._run.run_spec.layout.shapes, dict(hello.shapes)):
            self._reject(learner_id, f"The run cannot add parameters now: {difference}.", is_final=True)
        else:
            if self._run.view.phase is not RunPhase.FINISHED:
                self._run_clock.start(time.monotonic())
            self._run.join(learner_id, hello, admission)

    def _request_parameters(self, learner_id: int, names: Iterable[str]) -> bool:
        """Have the frozen ones among these parameters added to the layout, and return whether the learner must go."""
        run = self._run
        frozen = run.initial_model.auxiliary.tensors
        shapes = {name: tuple(frozen[name].shape) for name in names if name in frozen}
        if not shapes or not run.view.has_values or run.view.phase not in MERGING:
            return False
        run_spec = run.run_spec.with_parameters(shapes)
        try:
            check_capacity(run_spec.layout, self.config, COORDINATOR, None)
        except ConfigError as error:
            self._reject(learner_id, f"The run cannot train what its script has unfrozen. {error}", is_final=True)
            run.disconnect(learner_id, str(error))  # Its later updates would count steps that they lack.
        else:
            self._extended_spec = run_spec
            self._links.drop(learner_id, _EXTENDING)
        return True

    def _extend_layout(self) -> None:
        """Stop the run and resume it with a larger layout. Its learners and shards see a restart of the syncer."""
        run, extended = self._run, self._extended_spec
        assert extended is not None
        self._extended_spec = None
        names = extended.hello.additions[-1]
        logger.info("[syncer · step %d] Adding %d unfrozen parameters (the first: %r).", run.step, len(names), names[0])
        for member in run.view.members.connected():
            self._links.drop(member.learner_id, _EXTENDING)
        run.save(resumes=True)
        if not run.saved:  # The syncer was stopped while a shard was missing.
            return
        saved = latest_run(self._directory)
        assert saved is not None
        self._tape.record(events.LayoutExtended(names=names))
        write = partial(save_with_additions, saved, saved.run_spec.with_layout_of(extended))
        run.writes.retry(Write.CHECKPOINT, write, self._pump.wait)
        self._record_finish(has_ended=False)
        run.close()
        self.phase = Phase.RESTORING
        del run, self._run  # The memory may not hold both models.
        for index in range(1, self.config.syncer_shards):
            self._links.drop(FIRST_SHARD_LINK_ID + index, _EXTENDING)
        self._shards = self._pump.shards = RemoteShards(self.config, self._links, self._directory, self._tape)
        self._resumption = Resumption(self.config, self._directory, epochs=self._epochs)
        self._record_start()
        self._resume()
        self._suspension.repeat()

    def _check_capacity(self, learner_id: int, hello: ms.Hello) -> None:
        try:
            layout = layout_of(self.config, dict(hello.shapes))
        except ConfigError:
            return  # the caller rejects the learner for this error
        try:
            check_capacity(layout, self.config, COORDINATOR, self._directory.path)
            check_custom_parts(layout, self.config)
        except ConfigError as error:
            self._reject(learner_id, str(error))
            raise

    def _begin(self, learner_id: int, hello: ms.Hello) -> None:
        """Begin the run that its first learner describes, or reject that learner."""
        if any(version.incarnation for version in hello.held):
            self._reject_other_run(
                learner_id,
                hello,
                f"This learner has trained to step {hello.global_step}, but the syncer has no checkpoint to resume "
                "from. Start the syncer with that run's --run-dir or --mirror, or begin a new run with a command "
                "that resumes from the learner's checkpoint.",
            )
            return
        counts_own_epochs = hello.data is None and hello.steps_from_epochs  # it reports only their steps
        if self._epochs and not counts_own_epochs and (reason := epochs_mismatch(self._epochs, hello)):
            self._reject(learner_id, reason, is_final=True)
            return
        if problem := num_fragments_error(self.config, hello):
            self._reject(learner_id, str(problem), is_final=True)
            raise problem  # only the syncer's settings can fix this
        self._check_capacity(learner_id, hello)
        try:
            run_spec = RunSpec.from_first(self.config, learner_id, hello)
            self._tape.record(run_spec.layout_event())
            self._coordinate(run_spec)
        except ConfigError as error:
            self._reject(learner_id, str(error), is_final=True)

    def _coordinate(self, run_spec: RunSpec, saved: SavedRun | None = None) -> None:
        host = Host(self._links, self._tape, self._directory, self._pump, self.mirror, self._resumption)
        run = RunCoordinator(run_spec, host, saved)
        if saved is not None:
            run.tick()
        self._run = run
        self.phase = Phase.RUNNING

    def _reopen(self, learner_id: int, hello: ms.Hello) -> None:
        """Reopen a finished run. Extend it if requested; otherwise only serve the final parameters."""
        saved = self._resumption.saved
        assert saved is not None
        hello = replace(hello, data=resolve_declaration(saved.facts.data, learner_id, hello).spec)
        final = stored_status(saved, self._resumption.history, self._resumption.catalog, time.monotonic())
        with_new_data = spec_for_new_data(saved, hello, final)
        if run_spec := with_new_data or longer_spec(saved, hello, self.config, final):
            if reason := self._reason_against_extension(run_spec, learner_id, hello, has_new_data=bool(with_new_data)):
                self._reject(learner_id, reason, is_final=True)
                return
            self._resumption.extend(run_spec, self._tape, has_new_data=with_new_data is not None)
            logger.info("[syncer] Extended the run to %s.", run_spec.length)
        else:
            self._tape.warn(
                f"The run in {self._directory.path} has ended; its global model is in {self._directory.model}. To "
                f"train more than its {saved.run_spec.length}, raise the script's length, --epochs, --total-steps "
                "or --total-tokens."
            )
        self._final_status = None
        self.phase = Phase.RESTORING

    def _reason_against_extension(
        self, run_spec: RunSpec, learner_id: int, hello: ms.Hello, *, has_new_data: bool
    ) -> str | None:
        """Compare a learner with a copy of the extended run, so that one which is refused does not extend it."""
        assert self._resumption.saved is not None
        data = Distribution(run_spec, self._links, self._tape)
        data.restore(self._resumption.saved.facts.data, (), ())
        data.state.set_epochs(run_spec.num_epochs, has_new_data=has_new_data)
        extended = JoinedRun(
            run_spec,
            data,
            awaits_stage=True,
            exported=self._directory.model,
            is_pretrained=not self._resumption.saved.facts.is_from_scratch,
            has_started=True,
            ancestry=self._resumption.history.ancestry,
        )
        return check_learner(extended, learner_id, hello).rejection_reason

    def _resume(self) -> None:
        saved = self._resumption.begin(self._tape)
        self._coordinate(saved.run_spec, saved)

    def _reject_other_run(self, learner_id: int, hello: ms.Hello, reason: str) -> None:
        if self.config.mirror and any(version.incarnation for version in hello.held):
            # A refusal would end this running learner, although the mirror may only be unmounted or mistyped.
            self._links.send([learner_id], ms.Notice(text=self.mirror.report_missing_run(learner_id, self._tape)))
        else:
            self._reject(learner_id, reason, is_run_lost=True)

    def _reject(self, learner_id: int, reason: str, *, is_run_lost: bool = False, is_final: bool = False) -> None:
        logger.warning("[syncer] Rejected learner %d: %s", learner_id, reason)
        self._tape.record(events.Refusal(learner_id=learner_id, reason=reason))
        self._links.send([learner_id], ms.Refused(reason=reason, is_run_lost=is_run_lost, is_final=is_final))

    def status(self) -> dict[str, Any]:
        """Return the run's status, as written to ``status.json`` every second."""
        now = time.monotonic()
        process = SyncerProcess(
            config=self.config,
            links=self._links.wrapped,
            mirror=self.mirror,
            resumption=self._resumption,
            uptime_seconds=now - self._start,
            run_clock=self._run_clock,
            earlier_merge_at=self._earlier_merge_at,
            cpu_load=self._load.measure(now),
            unavailable_shards=[] if self._shards is None else self._shards.unavailable,
            is_stopping=self._stopping.is_set(),
            final_status=self._final_status,
        )
        run = self._run if self.phase is Phase.RUNNING else None
        status = build_status(process, run, now)
        status.run_date = self._run_date
        return status.to_dict()

    def _write_status(self) -> None:
        try:
            write_status(self._directory.status, self.status())
        except OSError as error:
            logger.warning("[syncer] %s cannot be written: %s", self._directory.status, error)
