"""Starts, restarts and stops a local command and all its subprocesses."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path

import psutil

from hf_diloco.errors import DiLoCoError
from hf_diloco.processes import lifecycle, tree
from hf_diloco.processes.activity import Usage, usage_of
from hf_diloco.processes.causes import Cause
from hf_diloco.processes.guard import WAIT_FOR_WORK
from hf_diloco.processes.memory_file import create_memory_file
from hf_diloco.processes.output import LogTail, size_of

NODE_LOST = -1  # replaces the exit code of a remote process that can no longer report one


class StopChannel:
    """A socket pair connected to the standard input of a guard process. Closing it stops the guarded command."""

    def __init__(self) -> None:
        self.holder_end, self.guard_end = socket.socketpair()

    def close(self) -> None:
        """Close the socket pair, so that the guard stops its command. Idempotent."""
        if self.holder_end.fileno() >= 0:
            self.holder_end.shutdown(socket.SHUT_WR)  # unlike close, this also works while a fork holds a copy
            self.holder_end.close()
            self.guard_end.close()


class Child:
    """Runs a command under a supervisor process (see `hf_diloco.processes.guard`).

    The guard stops the command when its standard input is closed. This ensures that the command never outlives the
    current process, even if that is killed with SIGKILL.

    Args:
        name: The name of the command, used in messages.
        command: The program and its arguments.
        log: The file for standard output and standard error. The command keeps running if the disk is full.
        environment: The environment variables of the command.
        grace_seconds: The time between a call to `stop` and SIGKILL.
        waits_for_work: Whether that time starts again whenever the command makes progress, such as writing a file.
        stop_channel: The guard's standard input. Pass one if another child lists it in `keeps_alive`.
        keeps_alive: The socket pairs of other children. They are kept open until this child exits, so that those
            children are stopped after this one if the current process dies.
        standby: A variant of the command for fast restarts, which imports its libraries and waits for EOF on stdin.
        working_directory: The working directory of the command. Defaults to the current directory.

    Raises:
        DiLoCoError: The log cannot be opened, or the process cannot be started.
    """

    def __init__(
        self,
        name: str,
        command: list[str],
        log: Path,
        environment: Mapping[str, str],
        *,
        grace_seconds: float,
        waits_for_work: bool = False,
        stop_channel: StopChannel | None = None,
        keeps_alive: Sequence[StopChannel] = (),
        standby: list[str] | None = None,
        working_directory: Path | None = None,
    ) -> None:
        self.name = name
        self.log = log
        self.grace_seconds = grace_seconds
        self._guard_arguments = [*([WAIT_FOR_WORK] if waits_for_work else []), str(grace_seconds)]
        self._command = command
        descriptor = create_memory_file("lifecycle")
        weakref.finalize(self, os.close, descriptor)
        self._events = f"/proc/{os.getpid()}/fd/{descriptor}"
        self._environment = {**environment, lifecycle.VARIABLE: self._events}
        self._working_directory = working_directory
        self._keeps_alive = keeps_alive
        self._standby_command = standby
        self._standby: subprocess.Popen[bytes] | None = None  # a second guard on the same channel
        self._stop_channel = stop_channel or StopChannel()
        self._log_offset = size_of(log)
        try:
            self._guard = self._start(command)
        except DiLoCoError:
            self.stop()
            raise

    def _start(self, command: list[str]) -> subprocess.Popen[bytes]:
        guard = [sys.executable, "-m", "hf_diloco.processes.guard", *self._guard_arguments, *command]
        descriptors = [channel.holder_end.fileno() for channel in self._keeps_alive]
        try:
            with self.log.open("ab") as log:
                return subprocess.Popen(
                    guard,
                    stdin=self._stop_channel.guard_end.fileno(),
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    env=self._environment,
                    cwd=self._working_directory,
                    start_new_session=True,
                    pass_fds=[descriptor for descriptor in descriptors if descriptor >= 0],
                )
        except OSError as error:
            raise DiLoCoError(f"{self.name} could not be started with the log {self.log}: {error}") from error

    def poll(self) -> int | None:
        """Return the exit code (128 + n if killed by signal n), or None if any process is still running."""
        code = self._guard.poll()
        return 128 - code if code is not None and code < 0 else code

    def processes(self) -> list[psutil.Process]:
        """Return the running processes of the command, oldest first."""
        try:
            return sorted(psutil.Process(self._guard.pid).children(recursive=True), key=lambda one: one.create_time())
        except psutil.NoSuchProcess:  # one of them has just exited
            return self.processes() if self.poll() is None else []

    def usage(self) -> Usage:
        """Return the CPU time and I/O of the command's processes."""
        return usage_of(tree.descendants(self._guard.pid))

    def tail(self) -> LogTail:
        """Return the tail of the log written since the command was last started."""
        return LogTail.read(self.log, self._log_offset)

    def failure(self) -> lifecycle.Failure:
        """Return the kind of the last failure, as reported by the command's processes."""
        return lifecycle.find_failure(lifecycle.read(self._events))

    def cause(self) -> Cause:
        """Return an explanation of the last failure, if the command's processes have reported one."""
        return lifecycle.find_cause(lifecycle.read(self._events))

    def local_saves(self) -> list[str]:
        """Return the paths to which the command has saved local parameters since it was last started."""
        return lifecycle.local_saves(lifecycle.read(self._events))

    def was_suspended(self) -> bool:
        """Return whether `hf-diloco stop` has interrupted the command since it was last started."""
        return any(event.kind is lifecycle.EventKind.SUSPENDED for event in lifecycle.read(self._events))

    def prepare_restart(self) -> None:
        """Pre-start a standby process to speed up the next restart, if one is configured and not yet running."""
        if self._standby_command and not self._standby:
            self._standby = self._start(self._standby_command)

    def restart(self) -> None:
        """Start the command again after it has exited.

        Raises:
            DiLoCoError: The process cannot be started.
        """
        _kill(self._guard)
        os.truncate(self._events, 0)
        self._log_offset = size_of(self.log)
        standby = self._standby
        self._standby = None
        if standby and standby.poll() is None:
            self._stop_channel.holder_end.sendall(b"\n")  # only the standby's guard is left to read this
            self._guard = standby
        else:
            self._guard = self._start(self._command)

    def stop(self) -> None:
        """Send SIGTERM, and SIGKILL after the grace period. Does not block, and may be called repeatedly."""
        self._stop_channel.close()

    def stop_immediately(self) -> None:
        """Kill the command without waiting for the rest of the grace period. Call this after `stop`."""
        for guard in self._guards:
            if guard.poll() is None:
                guard.terminate()  # a guard that is already stopping responds with SIGKILL

    def wait(self, timeout_seconds: float) -> bool:
        """Wait for all processes to exit. Return False on timeout."""
        try:
            for guard in self._guards:
                guard.wait(timeout_seconds)
        except subprocess.TimeoutExpired:
            return False
        return True

    def kill(self) -> None:
        """Kill the guard's process group. This is a last resort for when the guard hangs or has been killed."""
        for guard in self._guards:
            _kill(guard)

    @property
    def _guards(self) -> list[subprocess.Popen[bytes]]:
        return [self._guard, *([self._standby] if self._standby else [])]


def _kill(guard: subprocess.Popen[bytes]) -> None:
    code = guard.poll()
    if code is not None and code >= 0:
        return  # a guard exits only after all its descendants
    with contextlib.suppress(ProcessLookupError):
        os.killpg(guard.pid, signal.SIGKILL)


def meaning(code: int) -> str:
    """Return a readable description of an exit code, treating 128 + n as signal n."""
    if code == NODE_LOST:
        return "its node or actor was lost"
    try:
        return f"exit code {code}" if code <= 128 else f"killed by {signal.Signals(code - 128).name}"
    except ValueError:
        return f"exit code {code}"
