"""Starts the syncer and learners of a run, monitors them, and stops them in order."""

import abc
import contextlib
import datetime
import itertools
import os
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from hf_diloco.core.factories import factory_names
from hf_diloco.core.masking import known_secrets
from hf_diloco.errors import DiLoCoError
from hf_diloco.launcher.commands import CLI, as_flags, syncer_environment
from hf_diloco.launcher.learner import as_variables
from hf_diloco.launcher.outcome import RunResult, caveats, cleanup_advice, model_line, progress_lines
from hf_diloco.launcher.reporter import LogReporter, Reporter
from hf_diloco.launcher.worker import DEFAULT_MAX_RESTARTS, POLL_SECONDS, Process, Worker, stop_workers, wait_for_exit
from hf_diloco.links.port.learner_ids import LearnerIds
from hf_diloco.processes.activity import start_timer
from hf_diloco.processes.child import Child, StopChannel, meaning
from hf_diloco.processes.guard import stop_signals
from hf_diloco.processes.silence import is_briefly_busy
from hf_diloco.storage.files import write_whole
from hf_diloco.storage.resume_command import RunCommands, launch_arguments
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.status_file import SILENT, learners_that_ended_here
from hf_diloco.syncer.monitoring.formatting import num_skipped, shorter, start_gate
from hf_diloco.syncer.monitoring.learner_messages import LearnerMessages
from hf_diloco.syncer.monitoring.notices import Notices
from hf_diloco.syncer.monitoring.result import selection_lines
from hf_diloco.syncer.remote.failures import LearnerFailure, record_failure
from hf_diloco.syncer.status.completeness import is_incomplete

SYNCER_GRACE_SECONDS = 300.0  # without progress, while it writes and uploads a checkpoint and the model
_REPORT_START_EVERY_SECONDS = 60.0
_DISCONNECT_SECONDS = 3.0  # until the syncer's status shows that the last learner is gone
_SHARD_EXIT_SECONDS = 30.0
_named_run_dirs: set[Path] = set()  # names already handed out, whose directories may not exist yet


class Supervisor(abc.ABC):
    """Base class for supervising a run. The syncer runs locally, and subclasses decide where learners run.

    Args:
        directory: The run directory.
        num_learners: Number of learners to start.
        grace_seconds: Time from SIGTERM to SIGKILL when stopping learners. The syncer is only killed after it has made
            no progress for this long, and for at least 300 s.
        max_restarts: Maximum number of consecutive restarts of each learner without a merge in between.
        listen: Address of the syncer, as `host:port`.
    """

    def __init__(
        self, directory: RunDirectory, num_learners: int, *, grace_seconds: float, max_restarts: int, listen: str
    ) -> None:
        self.directory = directory
        self.notices = Notices(directory.tape)
        self.lacks_outputs = False  # A backend could not fetch the files that the scripts wrote.
        self.missed_save = ""  # Why none of the scripts has saved the final model, if a backend knows that.
        self.reporter: Reporter = LogReporter()
        self.syncer: Worker | None = None
        self.shards: list[Worker] = []  # from shard 1; the syncer itself is shard 0
        self._stop_channels: list[StopChannel] = []  # by shard index
        self.learners: list[Worker] = []
        self.learner_ids = list(range(num_learners))  # in the same order; `run` skips the ids of joined machines
        self.num_startable_learners = num_learners  # learners that need not wait for resources
        self._grace_seconds = grace_seconds
        self._max_restarts = max_restarts
        self._listen = listen
        self._num_stop_requests = 0
        self._num_skipped = self._num_exited = 0
        self._transport: str | None = None
        self._factories: dict[str, str] = {}  # a shard imports only what its own options name
        self._learner_messages = LearnerMessages()
        self._earlier_model = self._model_files()

    @property
    def learners_by_id(self) -> dict[int, Worker]:
        """The learners that have been started so far."""
        return dict(zip(self.learner_ids, self.learners, strict=False))

    @abc.abstractmethod
    def start_learner(self, learner_id: int, log: Path, environment: dict[str, str]) -> Process:
        """Start a learner with the `HF_DILOCO_*` variables in `environment`. The subclass must add the auth token."""

    @abc.abstractmethod
    def start_shard(self, index: int, log: Path, address: str) -> Process:
        """Start a syncer shard that connects to the syncer at `address`."""

    @abc.abstractmethod
    def describe_learners(self) -> str:
        """Return a message that describes where the learners will run."""

    def restart_command(self, learner_id: int) -> str | None:
        """Return a shell command for restarting a learner manually, if the backend supports it."""
        return None

    def request_stop(self) -> None:
        """Request a graceful stop. A second request skips the grace period. Safe to call from signal handlers."""
        self._num_stop_requests += 1

    def run(self, reporter: Reporter, options: Mapping[str, Any]) -> RunResult:
        """Run until training finishes or a stop is requested. All processes have exited when this returns.

        Args:
            reporter: Receives messages and status updates.
            options: Run settings and other options of `hf-diloco syncer`, by name.

        Raises:
            DiLoCoError: The syncer or a learner could not be started.
        """
        self.reporter = reporter
        self._transport = options.get("transport")
        self._factories = factory_names(options)
        started_at = time.monotonic()
        self._stop_channels = [StopChannel() for _ in range(options.get("syncer_shards", 1))]
        try:
            replaceable = learners_that_ended_here(self.directory.status)
            self.learner_ids = LearnerIds(self.directory.path).reserve(len(self.learner_ids), replaceable)
            if address := self._start_syncer(options):
                for index in range(1, len(self._stop_channels)):
                    log = self.directory.logs / f"shard-{index}.log"
                    shard = self.start_shard(index, log, address)
                    self.shards.append(self._syncer_worker(shard, lambda: self.directory.load_status().merges))
                self._start_learners(address, options.get("num_shards", len(self.learner_ids)))
                self._watch()
        finally:
            self.stop_all()
        result = self._result()
        if self.learners or not result.finished:
            self._summarize(result, time.monotonic() - started_at)
        return result

    def _start_syncer(self, options: Mapping[str, Any]) -> str | None:
        """Start the syncer and return its address, or None if the run had already finished or a stop was requested."""
        last_written = self.directory.load_status().time  # by the syncer of an earlier launch
        settings = {name: value for name, value in options.items() if name != "transport"}
        switches = [f"--{name.replace('_', '-')}" for name in ("extend", "skip_data") if settings.pop(name, False)]
        flags = [*as_flags(settings), *switches]
        command = [sys.executable, *CLI, "syncer", "--print-log", "--launched", "--listen", self._listen]
        child = Child(
            "The syncer",
            [*command, "--run-dir", str(self.directory.path), *flags],  # it keeps its port across restarts
            self.directory.logs / "syncer.log",
            syncer_environment() | as_variables(transport=self._transport),
            stop_channel=self._stop_channels[0],
            keeps_alive=self._stop_channels[1:],
            grace_seconds=max(SYNCER_GRACE_SECONDS, self._grace_seconds),
            waits_for_work=True,
        )
        self.syncer = self._syncer_worker(child, partial(self.notices.merged.get, None), self._syncer_has_stopped)
        self.reporter.message(f"Run directory: {shorter(self.directory.path)}. Starting the syncer...")
        return self._wait_for_start(child, last_written)

    def _wait_for_start(self, child: Child, last_written: float | None) -> str | None:
        """Wait for the syncer's first status, for as long as it makes progress with restoring or reading the run."""
        timer = start_timer(child.usage)
        reported_at = time.monotonic()
        while not self._num_stop_requests:
            status = self.directory.load_status()
            if status.time not in (None, last_written):
                return status.address
            code = child.poll()
            if code == 0:
                self.reporter.message("\n".join(child.tail().lines))
                return None
            if code is not None:
                raise DiLoCoError(f"The syncer failed to start. {child.tail()}")
            now = time.monotonic()
            if timer.has_expired(now):
                raise DiLoCoError(
                    f"The syncer has made no progress for {timer.timeout_seconds:.0f} s while starting. Check that the "
                    f"run directory and the mirror can be read. {child.tail()}"
                )
            if now - reported_at >= _REPORT_START_EVERY_SECONDS:
                reported_at = now
                megabytes = child.usage().num_bytes / 1e6
                self.reporter.message(f"The syncer is still starting. It has read or written {megabytes:,.0f} MB.")
            time.sleep(POLL_SECONDS)
        return None

    def _syncer_has_stopped(self) -> bool:
        """Return whether the syncer reported a graceful stop, which has the same exit code as an error."""
        self._report_notices()
        return self.notices.has_stopped

    def _syncer_worker(
        self, process: Process, last_merged: Callable[[], object], confirms_stop: Callable[[], bool] = lambda: False
    ) -> Worker:
        """Create the `Worker` for a syncer process, which is restarted if killed even when `max_restarts` is 0."""
        return Worker(
            process,
            max_restarts=max(self._max_restarts, DEFAULT_MAX_RESTARTS),
            last_merged=last_merged,
            only_after_signals=True,
            confirms_stop=confirms_stop,
        )

    def _start_learners(self, address: str, num_shards: int) -> None:
        logs = shorter(self.directory.logs)
        self.reporter.message(f"The syncer is listening on {address}. Logs: {logs}\n{self.describe_learners()}")
        self.directory.possible_learners.unlink(missing_ok=True)  # left by a launcher that was killed
        shown_errors: set[str] = set()
        for learner_id in self.learner_ids:
            log = self.directory.logs / f"learner-{learner_id}.log"
            self._learner_messages.follow(learner_id, log)
            environment = as_variables(
                syncer=address, learner_id=learner_id, num_shards=num_shards, transport=self._transport
            )
            worker = Worker(
                self.start_learner(learner_id, log, environment),
                max_restarts=self._max_restarts,
                last_merged=partial(self._progress_of, learner_id),
                shown_errors=shown_errors,
                on_failure=partial(self._record_failure, learner_id),
            )
            self.learners.append(worker)

    def _record_failure(self, learner_id: int, summary: str, lines: Sequence[str]) -> None:
        failure = LearnerFailure(learner_id, summary, tuple(lines), self.directory.load_status().step)
        record_failure(self.directory.path, failure.cleaned(known_secrets(sys.argv, os.environ)))

    def _progress_of(self, learner_id: int) -> object:
        return self.notices.merged.get(learner_id), self._num_skipped

    def _watch(self) -> None:
        """Monitor the processes until the run has finished, cannot continue, or is asked to stop."""
        syncer = self.syncer
        assert syncer is not None
        self._check_while(lambda: syncer.exit_code is None and self._has_learners() and self._has_all_shards())
        # Learners and shards also exit when the run finishes, which the status may not show yet.
        deadline = time.monotonic() + (_DISCONNECT_SECONDS if self._has_all_shards() else _SHARD_EXIT_SECONDS)

        def may_finish() -> bool:
            if syncer.exit_code is not None or any(shard.exit_code for shard in self.shards):
                return False
            return self.directory.load_status().state in ("finishing", "finished") or time.monotonic() < deadline

        self._check_while(may_finish)
        if syncer.exit_code == 0:
            for shard in self.shards:
                shard.cancel()
            self._cancel_late_learners()
            self._check_while(lambda: not self._all_learners_exited())  # scripts may still evaluate and save
        elif syncer.has_failed or not self._has_all_shards():
            self.reporter.message("The run cannot continue because a syncer process has exited.", "red")

    def _check_while(self, condition: Callable[[], bool]) -> None:
        while not self._num_stop_requests and condition():
            status = self.directory.load_status()
            self._num_skipped = max(self._num_skipped, num_skipped(status))
            if status.state != SILENT or not is_briefly_busy(self.directory.path, status.written_at):
                self.reporter.update(status)
            if status.state in ("finishing", "finished"):
                # A script that fails after its training would find no syncer, and that error would hide its own.
                for row in status.learners:
                    if row.finished and row.state == "left" and row.learner_id in self.learners_by_id:
                        self.learners_by_id[row.learner_id].disable_restarts()
            self.check()
            wait_for_exit([*self._syncers(), *self.learners], POLL_SECONDS)

    def check(self) -> None:
        """Report warnings and process exits, and perform scheduled restarts."""
        assert self.syncer is not None
        self._report_notices()
        for worker in self._syncers():
            if (text := worker.check()) and not worker.cancelled:
                self.reporter.message(text, worker.style)
        texts = [learner.check() for learner in self.learners]  # check all before reporting, to know if any is left
        self._announce_exits()
        for learner_id, learner, text in zip(self.learner_ids, self.learners, texts, strict=True):
            if text is None or learner.cancelled:
                continue
            if learner.exit_code and self.syncer.exit_code is None:
                text += f"\n{self._consequence_of_failure(learner_id)}"
            self.reporter.message(text, learner.style)

    def _announce_exits(self) -> None:
        """Tell a syncer that has not started yet to stop waiting for learners that have exited permanently."""
        num_exited = sum(learner.exit_code is not None for learner in self.learners)
        if self._num_exited < num_exited < len(self.learners) and not self.notices.merged:
            self._num_exited = num_exited
            with contextlib.suppress(OSError):  # the syncer then waits for its timeout
                write_whole(self.directory.possible_learners, f"{len(self.learners) - num_exited}\n")

    def _report_notices(self) -> None:
        for text, style in self._learner_messages.poll():
            self.reporter.message(text, style)
        for notice in self.notices.poll():
            self.reporter.message(notice, "yellow")

    def _consequence_of_failure(self, learner_id: int) -> str:
        if self._all_learners_exited():
            return "No launched learner is left. The run stops unless other learners have joined."
        status = self.directory.load_status()
        exited = [who for who, learner in self.learners_by_id.items() if learner.exit_code is not None]
        is_training = any(row.state == "training" and row.learner_id not in exited for row in status.learners)
        text = "The other learners continue." if is_training else "No other learner is training at the moment."
        if start_gate(status):
            text = "Training starts without it once enough learners for a merge are ready. Press Ctrl-C to stop."
        was_killed = (self.learners_by_id[learner_id].exit_code or 0) > 128
        if was_killed and (command := self.restart_command(learner_id)):
            text += f" To restart this learner: {command}"
        return text

    def _all_learners_exited(self) -> bool:
        return all(learner.exit_code is not None for learner in self.learners)

    def _has_all_shards(self) -> bool:
        return all(shard.exit_code is None for shard in self.shards)

    def _has_learners(self) -> bool:
        """Return whether any launched learner is still running or any externally started learner is connected."""
        return not self._all_learners_exited() or any(row.is_connected for row in self.directory.load_status().learners)

    def _cancel_late_learners(self) -> None:
        """Cancel learners that are still starting, because they would wait for a syncer that has exited."""
        status = self.directory.load_status()
        states = {row.learner_id: row.state for row in status.learners}
        self._report_notices()
        for learner_id, learner in self.learners_by_id.items():
            is_restarting = learner.awaits_restart or (learner.num_restarts and states.get(learner_id) == "absent")
            never_connected = status.state == "finished" and learner_id not in self.notices.joined
            if learner.exit_code is None and (is_restarting or never_connected):
                learner.cancel()
                self.reporter.message(f"{learner.name} was cancelled: the run finished before it connected.")
            else:
                learner.disable_restarts()

    def stop_all(self) -> None:
        """Stop all processes. The learners are stopped first so that the syncer can merge their final updates."""
        if any(learner.process.poll() is None for learner in self.learners):
            self.reporter.message(
                f"Stopping the learners. They have {self._grace_seconds:.0f} s to send their updates and save. Press "
                "Ctrl-C to kill them now."
            )
        self._stop(self.learners)
        if self.syncer is not None:
            if self.syncer.process.poll() is None:
                saving = " and saving the global model" if self.directory.load_status().merges else ""
                self.reporter.message(f"Stopping the syncer{saving}...")
            self._stop([self.syncer], waits_for_work=True)
        self._stop(self.shards, waits_for_work=True)
        for channel in self._stop_channels:
            channel.close()
        if self._num_exited:
            self.directory.possible_learners.unlink(missing_ok=True)
        self._report_notices()

    def _stop(self, workers: Sequence[Worker], *, waits_for_work: bool = False) -> None:
        def show_status() -> None:
            if status := self.directory.load_status():
                self.reporter.update(msgspec.structs.replace(status, state="stopping"))

        messages = stop_workers(workers, lambda: self._num_stop_requests, show_status, waits_for_work=waits_for_work)
        for message in messages:
            self.reporter.message(message)

    def _model_files(self) -> dict[Path, int]:
        return {path: path.lstat().st_mtime_ns for path in self.directory.model.glob("*")}

    def _has_failed(self, worker: Worker) -> bool:
        # A job scheduler signals all processes at once, so a worker can die before the launcher stops it.
        expected = {128 + number for number in stop_signals() if self._num_stop_requests}
        return worker.has_failed and worker.exit_code not in expected

    def _syncers(self) -> list[Worker]:
        return [self.syncer, *self.shards] if self.syncer else []

    def _result(self) -> RunResult:
        finished = self.syncer is not None and self.syncer.exit_code == 0
        failed_syncers = {}
        for index, worker in enumerate([] if finished else self._syncers()):
            has_left = worker.exit_code == 0 and not worker.was_stopped and not self._num_stop_requests
            if has_left or self._has_failed(worker):
                failed_syncers[index] = worker.exit_code or 0
        # If a syncer process has already exited, a learner may be unable to stop cleanly.
        lost_syncer = not finished and not all(worker.was_stopped for worker in self._syncers())
        lacks_results = self.lacks_outputs or bool(self.missed_save)
        return RunResult(
            finished=finished,
            failed_learners={
                learner_id: learner.exit_code or 0
                for learner_id, learner in self.learners_by_id.items()
                if self._has_failed(learner) and not (lost_syncer and learner.was_stopped)
            },
            failed_syncers=failed_syncers,
            model_is_stale=not finished and bool(self._earlier_model) and self._model_files() == self._earlier_model,
            model_dir=self.directory.model if self.directory.model.is_dir() else None,
            local_saves=tuple(dict.fromkeys(path for one in self.learners for path in one.process.local_saves())),
            resumable=not finished and self.directory.has_checkpoints,
            is_incomplete=finished and (lacks_results or is_incomplete(self.directory.load_status())),
        )

    def _summarize(self, result: RunResult, seconds: float) -> None:
        status = self.directory.load_status()
        self.reporter.end(status if result.finished else msgspec.structs.replace(status, state="stopped"))
        interrupted = [who for who, one in self.learners_by_id.items() if one.num_restarts or one.has_failed]
        commands = RunCommands(shorter(self.directory.path), status.address, launch_arguments(self.directory.path))
        warnings = caveats(result, status, [] if self.notices.counts_epochs else interrupted, commands)
        lines = [*progress_lines(result, status, seconds), *warnings, *cleanup_advice(result, status, self.directory)]
        for index, code in result.failed_syncers.items():
            worker = self._syncers()[index]
            outcome = f"failed: {meaning(code)}" if code else "exited before the run finished"
            lines.append(f"{worker.name} {outcome}. See {worker.process.log}")
            lines += [f"  {line}" for line in worker.explain_failure()]
        has_failures = bool(result.failed_learners or result.failed_syncers)
        was_stopped = self._num_stop_requests or any(learner.was_stopped for learner in self.learners)
        if self.learners and not status.learners and not has_failures and not was_stopped:
            lines.append(
                "No learner ever joined the run. The script must call Trainer.train(), train on a dataloader from "
                "accelerator.prepare, or wrap its training loop in `with DiLoCo(...) as diloco:`."
            )
        for learner_id, code in result.failed_learners.items():
            worker = self.learners_by_id[learner_id]
            lines.append(f"Learner {learner_id} failed: {meaning(code)}. See {worker.process.log}")
            lines += [f"  {line}" for line in worker.explain_failure()]
        if self.missed_save:
            lines.append(f"The run failed, because {self.missed_save}")
        is_as_requested = result.ok or (self._num_stop_requests > 0 and not has_failures)
        style = "green" if result.ok and not warnings else "yellow" if is_as_requested else "red"
        self.reporter.message(
            "\n".join([*lines, *selection_lines(status, result.model_dir), model_line(result)]), style
        )


def new_run_dir() -> Path:
    """Return an unused run directory, named after the current time."""
    name = datetime.datetime.now().strftime("%Y-%m-%d_%H-%M-%S")
    paths = (Path("runs", f"{name}-{index}" if index else name) for index in itertools.count())
    path = next(path for path in paths if path not in _named_run_dirs and not path.exists())
    _named_run_dirs.add(path)
    return path
