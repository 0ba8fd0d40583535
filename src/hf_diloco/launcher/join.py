"""Runs a learner that joins a separately started syncer."""

import contextlib
import enum
import os
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.errors import AuthenticationError, ConfigError, DiLoCoError, UndeliveredWorkError
from hf_diloco.launcher.commands import Launcher, describe_devices, shared_environment, training_command
from hf_diloco.launcher.failure_report import send_failure
from hf_diloco.launcher.job.fetching import fetch_job
from hf_diloco.launcher.learner import as_variables, attach_variable, start_learner
from hf_diloco.launcher.outcome import local_save_warning
from hf_diloco.launcher.reporter import Reporter
from hf_diloco.launcher.worker import Worker, stop_workers, wait_for_exit
from hf_diloco.learner.identity import Identity, default_state_dir
from hf_diloco.links.port.inquiry import ask, check_transport, request_learner_id
from hf_diloco.links.port.syncer_wait import REQUEST_SECONDS, StartingError, SyncerWait
from hf_diloco.links.port.token import read_token
from hf_diloco.processes.child import Child
from hf_diloco.processes.learner_processes import TERMINATED
from hf_diloco.processes.output import LogFollower
from hf_diloco.processes.target import NOT_ATTACHABLE
from hf_diloco.storage.status_file import Status, as_status
from hf_diloco.syncer.monitoring.formatting import num_skipped, word
from hf_diloco.syncer.remote.client import RemoteRun
from hf_diloco.syncer.remote.failures import LearnerFailure

_STATUS_EVERY_SECONDS = 2.0


class JoinOutcome(enum.Enum):
    """How a joined learner ended."""

    FINISHED = enum.auto()  # it completed its training, or the run had already finished
    STOPPED = enum.auto()  # gracefully, on request
    NO_SYNCER = enum.auto()  # it failed, and the syncer no longer responds
    REFUSED = enum.auto()  # it failed, and a restart would not help
    FAILED = enum.auto()


class JoinedLearner:
    """Requests a learner id from the syncer, starts the learner and restarts it after failures.

    Args:
        connection: The syncer's address, the auth token and the join timeout.
        launcher: The learner's processes and devices.
        script: The training command and its arguments, or None to download and run the job of the run.
        learner_id: An explicit id, or None to have one assigned.
        state_dir: Directory for the log and for the identity file that preserves the assigned id across restarts.
            Defaults to a separate directory for each run.
        max_restarts: Maximum number of consecutive restarts without a merge in between.
        grace_seconds: Time from SIGTERM to SIGKILL when the learner is stopped.
        has_fixed_ranks: Whether the user set the number of processes, which the training command must not change.
        attach: `"loop"` or `"trainer"` to select which training of the script joins the run.

    Raises:
        ConfigError: The auth token is missing or malformed, or cannot authenticate a job.
    """

    def __init__(
        self,
        connection: DiLoCoPlugin,
        launcher: Launcher,
        script: list[str] | None,
        *,
        learner_id: int | None,
        state_dir: Path | None,
        max_restarts: int,
        grace_seconds: float,
        has_fixed_ranks: bool = False,
        attach: bool | str = True,
    ) -> None:
        self._connection = connection
        self._token = read_token(connection.read_token())
        self._launcher = launcher
        if script is None and not self._token.fingerprint:
            raise ConfigError("--fetch-job requires TLS. Start the syncer without --no-tls, and copy its token again.")
        self._fetches_job = script is None
        self._script = script or []
        self._attaches = bool(attach)
        self._working_directory: Path | None = None
        self._learner_id = learner_id
        self._state_dir = state_dir
        self._run_id = ""
        self._max_restarts = max_restarts
        self._grace_seconds = grace_seconds
        num_ranks = launcher.num_processes if has_fixed_ranks else None
        self._variables = attach_variable(attach) | as_variables(
            syncer=connection.syncer,
            token=connection.token,
            token_file=connection.token_file and os.path.abspath(os.path.expanduser(connection.token_file)),
            epochs=connection.epochs,
            num_ranks=num_ranks,
        )
        self._num_stop_requests = 0
        self._wait = SyncerWait(connection, lambda: self._num_stop_requests > 0)
        self._status = Status()
        self._token_error: AuthenticationError | None = None  # of the latest request for the status
        self._status_at = time.monotonic()
        self._failure: LearnerFailure | None = None  # the latest one
        self._sent_failure: LearnerFailure | None = None

    def request_stop(self) -> None:
        """Request a graceful stop. A second request skips the grace period. Safe to call from signal handlers."""
        self._num_stop_requests += 1

    def run(self, reporter: Reporter, echo: Callable[[bytes], object]) -> JoinOutcome:
        """Run the learner until it exits and is not restarted.

        Args:
            reporter: Receives messages about the learner.
            echo: Called with the learner's output.

        Raises:
            JoinError: The syncer is unreachable or rejects the auth token.
            DiLoCoError: The state directory is not usable.
        """
        if not self._wait.retry(self._refresh_status, reporter.message):
            return JoinOutcome.STOPPED
        if self._run_is_over():
            reporter.message("The run has already finished training. There is nothing to join.")
            return JoinOutcome.FINISHED
        state_dir = self._state_dir or default_state_dir(self._run_id, self._token.secret)
        if self._fetches_job:
            self._fetch_job(state_dir / "job", reporter)
        with contextlib.ExitStack() as stack:
            try:
                state_dir.mkdir(parents=True, exist_ok=True)
                identity = None
                if self._learner_id is None:
                    identity = Identity(state_dir, self._script, self._run_id, self._status, self._launcher.environment)
                    stack.callback(identity.close)
            except OSError as error:
                raise DiLoCoError(
                    f"Cannot use {state_dir}: {error}. Set --state-dir to a writable directory on a file system that "
                    "supports locks."
                ) from error
            if not self._wait.retry(lambda: self._request_id(identity, reporter), reporter.message):
                return JoinOutcome.STOPPED
            return self._supervise(state_dir / f"learner-{self._learner_id}.log", reporter, echo)

    def _fetch_job(self, directory: Path, reporter: Reporter) -> None:
        job = fetch_job(RemoteRun(self._connection, reporter.message), directory)
        reporter.message(f"Running the run's job in {directory}: {word(job, 10_000)}")
        for warning in job.package_warnings():
            reporter.message(word(warning, 10_000), "yellow")
        self._working_directory = directory
        with contextlib.chdir(directory):
            self._script = training_command(job.words(), attach=self._attaches)

    def _refresh_status(self) -> None:
        answer = ask(*self._connection.address, self._token, REQUEST_SECONDS)
        self._status_at = time.monotonic()
        if not answer.status:
            raise StartingError
        self._status, self._run_id = as_status(answer.status), answer.run_id

    def _request_id(self, identity: Identity | None, reporter: Reporter) -> None:
        """Get the id of an identity. Without one, reserve the id that the user has chosen."""
        check_transport(self._status.offers_rpc)
        if identity is not None:
            self._learner_id = identity.request_id(self._connection, self._run_id, self._status, reporter.message)
        else:
            address = self._connection.address
            request_learner_id(*address, self._token, REQUEST_SECONDS, owner="manual", wanted=self._learner_id)

    def _run_is_over(self) -> bool:
        return self._status.state == "finished"

    def _syncer_is_gone(self) -> bool:
        silent_seconds = time.monotonic() - self._status_at - _STATUS_EVERY_SECONDS
        return silent_seconds > max(self._connection.join_timeout_seconds, REQUEST_SECONDS)

    def _progress(self) -> object:
        merged = sum(row.tokens_merged for row in self._status.learners if row.learner_id == self._learner_id)
        return merged, num_skipped(self._status)

    def _follow_status(self, done: threading.Event) -> None:
        while not done.wait(_STATUS_EVERY_SECONDS):
            with contextlib.suppress(OSError, EOFError, ValueError, DiLoCoError):  # the learner reports outages
                self._token = read_token(self._connection.read_token())  # like a restarted learner
                try:
                    self._refresh_status()
                    self._token_error = None
                except AuthenticationError as error:
                    self._token_error = error
            self._send_failure()

    def _note_failure(self, summary: str, lines: Sequence[str]) -> None:
        """Keep a failure for another thread to send, because a restart must not wait for the network."""
        assert self._learner_id is not None
        self._failure = LearnerFailure(self._learner_id, summary, tuple(lines))

    def _send_failure(self) -> None:
        failure = self._failure
        if failure and failure is not self._sent_failure and send_failure(self._connection, self._script, failure):
            self._sent_failure = failure  # Otherwise the next call tries again.

    def _supervise(self, log: Path, reporter: Reporter, echo: Callable[[bytes], object]) -> JoinOutcome:
        reporter.message(f"Joining as learner {self._learner_id}: {describe_devices([self._launcher])}. Log: {log}")
        output = LogFollower(log)
        child = self._start(log)
        final_codes = NOT_ATTACHABLE, UndeliveredWorkError.exit_code
        worker = Worker(
            child,
            max_restarts=self._max_restarts,
            last_merged=self._progress,
            final_exit_codes=final_codes,
            on_failure=self._note_failure,
        )
        done = threading.Event()
        threading.Thread(target=self._follow_status, args=(done,), daemon=True).start()
        try:
            while worker.exit_code is None and not self._num_stop_requests:
                wait_for_exit([worker])
                is_locked_out = self._token_error is not None and child.poll() is not None
                if self._run_is_over() or is_locked_out:
                    worker.disable_restarts()
                text = worker.check()
                echo(output.read())
                if worker.exit_code == 0 and child.was_suspended():
                    text = f"Learner {self._learner_id} has stopped, as `hf-diloco stop` asked."
                if text:
                    reporter.message(text, worker.style)
                if worker.awaits_restart and self._syncer_is_gone():
                    worker.disable_restarts()
                    reporter.message("Not restarting: the syncer no longer responds. The run may have ended.", "red")
        finally:
            done.set()
            for text in stop_workers([worker], lambda: self._num_stop_requests, lambda: echo(output.read())):
                echo(output.read())
                reporter.message(text)
        self._send_failure()
        if paths := worker.process.local_saves():
            reporter.message(local_save_warning(paths), "yellow")
        if self._num_stop_requests and worker.exit_code in (0, TERMINATED):
            return JoinOutcome.STOPPED
        if worker.exit_code == 0 and child.was_suspended():
            return JoinOutcome.STOPPED
        if worker.exit_code == UndeliveredWorkError.exit_code:  # the exit code of NO_SYNCER may be set to 0
            return JoinOutcome.FAILED
        if worker.exit_code and self._token_error is not None:
            raise self._token_error
        if worker.exit_code in (0, NOT_ATTACHABLE):
            return JoinOutcome.REFUSED if worker.exit_code else JoinOutcome.FINISHED
        if child.cause().is_final:
            return JoinOutcome.REFUSED
        if child.failure().is_after_run:
            return JoinOutcome.FAILED
        return JoinOutcome.NO_SYNCER if self._syncer_is_gone() and not self._num_stop_requests else JoinOutcome.FAILED

    def _start(self, log: Path) -> Child:
        launcher = self._launcher
        environment = as_variables(num_shards=self._status.num_shards) | shared_environment([launcher])
        environment |= self._variables | as_variables(learner_id=self._learner_id) | launcher.environment
        name = f"Learner {self._learner_id}"
        return start_learner(
            name,
            launcher,
            self._script,
            log,
            environment,
            grace_seconds=self._grace_seconds,
            working_directory=self._working_directory,
        )
