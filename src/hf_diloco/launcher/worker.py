"""Decides whether and when a failed learner or syncer is restarted."""

import dataclasses
import math
import signal
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from hf_diloco.errors import DiLoCoError
from hf_diloco.launcher.failure_report import summarize
from hf_diloco.processes.causes import Cause, Relevance, is_on_full_disk
from hf_diloco.processes.child import NODE_LOST, meaning
from hf_diloco.processes.learner_processes import KILLED
from hf_diloco.processes.lifecycle import Failure
from hf_diloco.processes.output import LogTail
from hf_diloco.processes.target import NOT_ATTACHABLE

DEFAULT_MAX_RESTARTS = 10
DEFAULT_SHUTDOWN_SECONDS = 30.0
POLL_SECONDS = 0.25
_EXIT_POLL_SECONDS = 0.02
_MAX_DELAY_SECONDS = 60.0
_MAX_SAME_ERRORS = 4  # a bad batch causes up to three before it is quarantined
_GUARD_SECONDS = 5.0
_USAGE_ERROR = 2  # the exit code of argparse and Click, and of Python if the script is missing


class Process(Protocol):
    """Interface for a process running locally or on a cluster."""

    name: str
    log: Path
    grace_seconds: float

    def poll(self) -> int | None:
        """Return the exit code, or None while the command is running."""

    def tail(self) -> LogTail:
        """Return the last lines of output since the most recent start."""

    def failure(self) -> Failure:
        """Return the kind of the last failure, as reported by the command's processes."""

    def cause(self) -> Cause:
        """Return an explanation of the last failure, if the command's processes have reported one."""

    def local_saves(self) -> list[str]:
        """Return the paths to which the command has saved local parameters since it was last started."""

    def prepare_restart(self) -> None:
        """Do setup work ahead of time so that a later `restart` is faster."""

    def restart(self) -> None:
        """Start the command again."""

    def stop(self) -> None:
        """Start a graceful shutdown. Resources are released once the process exits."""

    def stop_immediately(self) -> None:
        """Stop the process without waiting for the rest of the grace period."""

    def wait(self, timeout_seconds: float) -> bool:
        """Wait for the process to exit. Return False on timeout."""

    def kill(self) -> None:
        """Kill the remaining processes of an unresponsive command."""


class RestartPolicy:
    """Restart policy with exponential backoff. Stops retrying early if the same error keeps occurring.

    Args:
        max_restarts: Maximum number of consecutive restarts without a merge in between.
    """

    def __init__(self, max_restarts: int) -> None:
        self.max_restarts = max_restarts
        self._errors: list[str | None] = []  # one for each failure since the last merge

    @property
    def num_failures(self) -> int:
        """Number of failures since the last merge."""
        return len(self._errors)

    @property
    def is_deterministic(self) -> bool:
        """Whether the most recent failures all had the same error."""
        last = self._errors[-_MAX_SAME_ERRORS:]
        return None not in last and len(last) == _MAX_SAME_ERRORS and len(set(last)) == 1

    def delay(self, *, was_merged: bool, error: str | None = None) -> float | None:
        """Record a failure. Return the seconds until the restart, or None to stop retrying.

        Args:
            was_merged: Whether the process took part in a merge since its last start.
            error: Identifies the script's error, or is None if the cause is external or unknown.
        """
        if was_merged:
            self._errors.clear()
        self._errors.append(error)
        if self.num_failures > self.max_restarts or self.is_deterministic:
            return None
        return 0.0 if self.num_failures == 1 else min(2 ** (self.num_failures - 2), _MAX_DELAY_SECONDS)


class Worker:
    """A learner or syncer process together with its restart policy.

    Args:
        process: The started process.
        max_restarts: Maximum number of consecutive restarts without a merge in between.
        last_merged: Returns a value that changes once the (re)started process has taken part in a merge, or bad data
            has been quarantined.
        only_after_signals: Whether to restart the process only if it was killed by a signal.
        shown_errors: Errors that were already reported. Share it between workers to print each traceback only once.
        confirms_stop: Returns whether exit code 1 means a graceful stop rather than an error. Used for the syncer.
        final_exit_codes: The exit codes after which the process is not restarted.
        on_failure: Receives the cause of each failure and the last lines of the log, before any restart.

    Attributes:
        exit_code: The final exit code, or None while the worker is running or waiting for a restart.
        cancelled: Whether the worker was stopped because the run no longer needed it.
        was_stopped: Whether the process was still running when `stop_workers` asked it to stop.
    """

    def __init__(
        self,
        process: Process,
        *,
        max_restarts: int = 0,
        last_merged: Callable[[], object] = lambda: None,
        only_after_signals: bool = False,
        shown_errors: set[str] | None = None,
        confirms_stop: Callable[[], bool] = lambda: False,
        final_exit_codes: Sequence[int] = (NOT_ATTACHABLE,),
        on_failure: Callable[[str, Sequence[str]], object] | None = None,
    ) -> None:
        self.process = process
        self.name = process.name
        self.exit_code: int | None = None
        self.num_restarts = 0
        self.cancelled = False
        self.was_stopped = False
        self._confirms_stop = confirms_stop
        self._final_exit_codes = final_exit_codes
        self._on_failure = on_failure
        self._policy = RestartPolicy(max_restarts)
        self._last_merged = last_merged
        self._merged_before = last_merged()
        self._only_after_signals = only_after_signals
        self._shown_errors = set() if shown_errors is None else shown_errors
        self._restart_at: float | None = None

    @property
    def awaits_restart(self) -> bool:
        """Whether the process has failed and a restart is scheduled."""
        return self._restart_at is not None

    @property
    def style(self) -> str:
        """Display color for the message returned by `check`: yellow for a restart, red for a permanent failure."""
        return "yellow" if self.exit_code is None else "red" if self.has_failed else ""

    @property
    def has_failed(self) -> bool:
        """Whether the worker exited with an error and will not be restarted. A requested stop is not a failure."""
        return bool(self.exit_code) and not self.cancelled and not self._is_clean_stop(self.exit_code)

    def _is_clean_stop(self, code: int | None) -> bool:
        # A process that is still loading has no signal handler yet, so SIGTERM kills it.
        return (self.was_stopped and code == 128 + signal.SIGTERM) or (code == 1 and self._confirms_stop())

    def describe_exit(self) -> str:
        """Return a message describing how the worker exited."""
        if self._is_clean_stop(self.exit_code):
            return f"{self.name} has stopped."
        exited = f"{self.name} exited ({meaning(self.exit_code or 0)})."
        return " ".join([exited, *self.explain_failure()]) if self.has_failed else exited

    def explain_failure(self) -> list[str]:
        """Return what is known about the cause of the last failure, in at most two lines."""
        was_killed = self.process.poll() == KILLED and not self.was_stopped
        summary = summarize(self.process.failure(), self.process.cause(), was_killed=was_killed)
        lines = [summary] if summary else []
        if is_on_full_disk(self.process.log):
            lines.append(f"No space is left on the disk of {self.process.log}, so that log is incomplete.")
        return lines

    def check(self) -> str | None:
        """Poll the process, handling exits and scheduled restarts. Return a message for the user, if any."""
        if self._restart_at is not None:
            return self._restart() if time.monotonic() >= self._restart_at else None
        if self.exit_code is not None:
            return None
        code = self.process.poll()
        if code is None:
            # A standby process costs memory and CPU time, so only a worker that has already failed gets one.
            if self.num_restarts and self._policy.max_restarts and self._last_merged() != self._merged_before:
                self.process.prepare_restart()
            return None
        if code == 0 or self.cancelled or self._is_clean_stop(code):
            self._finish(code)
            return self.describe_exit()
        return self._handle_failure(code)

    def _handle_failure(self, code: int) -> str:
        policy = self._policy
        tail = self.process.tail()
        failure = self.process.failure()
        if self._on_failure is not None:
            self._on_failure(" ".join(self.explain_failure()) or meaning(code), tail.lines)
        was_killed = code == NODE_LOST or 128 < code <= 128 + signal.SIGRTMAX
        is_refused = not was_killed and self.process.cause().is_final
        may_recover = was_killed or not (self._only_after_signals or is_refused or code in self._final_exit_codes)
        delay = None
        if may_recover and not failure.is_after_run:
            before = self._merged_before
            self._merged_before = self._last_merged()
            error = failure.error or (meaning(code) if code == _USAGE_ERROR else None)
            if was_killed or failure.is_external:
                error = None
            delay = policy.delay(was_merged=self._merged_before != before, error=error)
        hint = ", possibly out of memory" if code == KILLED else ""
        if failure.has_killed_rank and not was_killed:
            hint = ", after a rank was killed or crashed"
        failed = f"{self.name} failed ({meaning(code)}{hint})."
        details = f"See {tail.log}" if code in (KILLED, NODE_LOST) else self._describe(tail, is_final=delay is None)
        if failure.has_hung:
            failed = f"{self.name} hung and was killed."
            details = f"Its stacks are in {tail.log}"
        if delay == 0:
            return f"{failed} {details}\n{self._restart()}"
        if delay is not None:
            self._restart_at = time.monotonic() + delay
            return f"{failed} Restart {policy.num_failures} of {policy.max_restarts} is in {delay:.0f} s. {details}"
        self._finish(code)
        if code == NOT_ATTACHABLE and policy.max_restarts:
            return f"{failed} Not restarting: this exit code means that a restart would not help. {details}"
        if failure.is_after_run and policy.max_restarts:
            return f"{failed} Not restarting: the run has finished, and the syncer has its model. {details}"
        if is_refused and policy.max_restarts:
            return f"{failed} Not restarting: the syncer would reject the same command again. {details}"
        if policy.is_deterministic:
            return f"{failed} Not restarting: the same error occurred {_MAX_SAME_ERRORS} times in a row. {details}"
        if policy.num_failures > policy.max_restarts > 0:
            return f"{failed} Not restarting: --max-restarts {policy.max_restarts} is reached. {details}"
        return f"{failed} {details}"

    def _describe(self, tail: LogTail, *, is_final: bool) -> str:
        """Format the end of the log, showing only the error message if the same traceback was already reported."""
        cause = self.process.cause()
        if cause.traceback and cause.relevance > Relevance.CONSEQUENCE:
            tail = dataclasses.replace(tail, lines=cause.traceback.splitlines(), error=cause.summary)
        key = f"{is_final} {tail.error}"  # the final failure shows the full traceback again
        if tail.error is not None and key in self._shown_errors:
            tail = dataclasses.replace(tail, lines=[tail.error])
        self._shown_errors.add(key)
        explanation = [line for line in self.explain_failure() if line not in tail.lines[-1:]]
        return "\n".join([str(tail), *explanation])

    def _restart(self) -> str:
        self._restart_at = None
        try:
            self.process.restart()
        except DiLoCoError as error:
            self._finish(self.process.poll())
            return str(error)
        self.num_restarts += 1
        return f"{self.name} is restarting."

    def _finish(self, code: int | None) -> None:
        self.exit_code = code
        self.process.stop()

    def disable_restarts(self) -> None:
        """Disable automatic restarts, including any restart that is already scheduled."""
        self._policy.max_restarts = 0
        if self.awaits_restart:
            self._restart_at = None
            self._finish(self.process.poll())

    def cancel(self) -> None:
        """Stop the worker without marking it as failed."""
        self.cancelled = True
        self.disable_restarts()
        self.process.stop()


def wait_for_exit(workers: Sequence[Worker], seconds: float = POLL_SECONDS) -> None:
    """Sleep for `seconds`, or until a running worker exits, so that its restart is not delayed."""
    running = [worker.process for worker in workers if worker.exit_code is None and not worker.awaits_restart]
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline and all(process.poll() is None for process in running):
        time.sleep(_EXIT_POLL_SECONDS)


def stop_workers(
    workers: Sequence[Worker],
    num_requests: Callable[[], int],
    on_wait: Callable[[], object],
    *,
    waits_for_work: bool = False,
) -> list[str]:
    """Stop workers gracefully, wait for them, and return a message for each exit.

    Args:
        workers: The workers to stop.
        num_requests: Returns the number of stop requests so far. If it increases, the workers are killed immediately.
        on_wait: Called periodically while waiting.
        waits_for_work: Whether the workers' guards extend the grace period for as long as they make progress.
    """
    requests_before = num_requests()
    for worker in workers:
        worker.disable_restarts()
        worker.was_stopped = worker.process.poll() is None
        worker.process.stop()
    messages = []
    for worker in workers:
        process = worker.process
        deadline = math.inf if waits_for_work else time.monotonic() + process.grace_seconds + _GUARD_SECONDS
        while not process.wait(POLL_SECONDS):
            on_wait()
            if num_requests() > requests_before:
                deadline = min(deadline, time.monotonic() + _GUARD_SECONDS)
                for other in workers:
                    other.process.stop_immediately()
            if time.monotonic() >= deadline:
                process.kill()
        process.kill()  # a guard that was killed may have left processes in its group
        if worker.exit_code is None:
            worker.exit_code = process.poll() or 0
            message = worker.describe_exit()
            if worker.exit_code == KILLED and num_requests() == requests_before:
                problem = "made no progress for" if waits_for_work else "did not stop within"
                message += f" It {problem} {process.grace_seconds:.0f} s; see --shutdown-seconds."
            messages.append(message)
    return messages
