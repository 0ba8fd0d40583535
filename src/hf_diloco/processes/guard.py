"""Runs a command and cleans up all its processes: ``python -m hf_diloco.processes.guard GRACE_SECONDS COMMAND...``.

This is needed because shells and launchers do not forward SIGTERM and may themselves be killed. The guard adopts
orphaned processes (PR_SET_CHILD_SUBREAPER). When its standard input closes or it receives a signal, it sends SIGTERM to
the training processes, and then SIGKILL after the grace period or a second signal. It also copies the command's output
to the log, so that ``print`` cannot fail on a full disk. It kills a learner that hangs. It only imports the standard
library and uses 10 MB of memory.
"""

import contextlib
import ctypes
import enum
import math
import os
import select
import shutil
import signal
import sys
import threading
import time
from pathlib import Path
from typing import Any

from hf_diloco.processes import lifecycle, tree
from hf_diloco.processes.activity import StallTimer, usage_of
from hf_diloco.processes.learner_processes import TERMINATED, LearnerProcesses
from hf_diloco.processes.memory_file import create_memory_file
from hf_diloco.processes.watchdog import Watchdog

_PR_SET_CHILD_SUBREAPER = 36
_TICK_SECONDS = 0.1
_LEFTOVER_SECONDS = 5.0  # grace period for processes that outlive a normal exit
_LOG_SECONDS = 5.0  # limits the wait for the last output if the disk hangs
_CHUNK_BYTES = 2**16
_SAME_REQUEST_SECONDS = 3.0  # a job-wide SIGTERM that is also forwarded arrives twice
SHUTDOWN_VARIABLE = "HF_DILOCO_SHUTDOWN_SECONDS"
WAIT_FOR_WORK = "--wait-for-work"  # may precede the grace period on the command line
STANDBY = "hf_diloco.integrations.standby"  # the module that waits for the end of its standard input


def stop_signals() -> list[signal.Signals]:
    """Return the signals that request a stop. SIGHUP is left out if it is ignored, as under ``nohup``."""
    ignores_hangup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return [signal.SIGTERM, signal.SIGINT, *([] if ignores_hangup else [signal.SIGHUP])]


class State(enum.Enum):
    """The states of a guard. It exits from any of them as soon as no process is left.

    ==================  =====================================================  =========
    From                Event                                                  To
    ==================  =====================================================  =========
    RUNNING             The command exits, but some of its processes remain.   LINGERING
    RUNNING, LINGERING  A stop is requested, or a signal kills the command.    STOPPING
    RUNNING             The learner hangs.                                     KILLING
    any                 The deadline passes, or a stop is requested again.     KILLING
    ==================  =====================================================  =========
    """

    RUNNING = enum.auto()
    LINGERING = enum.auto()
    STOPPING = enum.auto()
    KILLING = enum.auto()


class Guard:
    """Supervises the process tree of one command.

    Args:
        command: The program and its arguments.
        grace_seconds: How long to wait before sending SIGKILL after a stop request, or after a signal kills the
            command.
        on_leash: Whether to stop when standard input closes and to copy the command's output. If False (as in
            ``hf-diloco guard``), the command runs in its own process group, so that Ctrl-C only reaches the guard.
        stopped_exit_code: If nonzero, the exit code to return after a requested stop in which no trainer was killed.
        waits_for_work: Whether the grace period counts only the time in which the command makes no progress.

    Attributes:
        events: The path of the lifecycle file.
    """

    def __init__(
        self,
        command: list[str],
        grace_seconds: float,
        *,
        on_leash: bool = True,
        stopped_exit_code: int = 0,
        waits_for_work: bool = False,
    ) -> None:
        self.events = _open_lifecycle_file()
        self._command = command
        self._grace_seconds = grace_seconds
        self._is_managed = self._watches_input = on_leash
        self._stopped_exit_code = stopped_exit_code
        self._stall = StallTimer(grace_seconds, lambda: usage_of(tree.descendants())) if waits_for_work else None
        self._state = State.RUNNING
        self._deadline = math.inf
        self._is_stop_requested = False
        self._signal_kills_after = math.inf  # an earlier signal belongs to the first stop request
        self._log: threading.Thread | None = None
        self._standby_input: int | None = None  # closing this pipe activates a standby

    def run(self) -> int:
        """Run the command, wait for all its processes and return its exit code (128 + n if killed by signal n)."""
        for number in stop_signals():
            signal.signal(number, self._on_signal)
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        processes = LearnerProcesses(self._spawn(), self._command, self.events, is_managed=self._is_managed)
        wakeup = _wake_on_signals()
        watchdog = Watchdog(self.events)
        while processes.reap():
            if self._state is State.RUNNING and watchdog.finds_hang(time.monotonic()):
                self._on_hang(watchdog)
            self._advance(processes)
            self._wait(wakeup)
        if self._log:
            self._log.join(_LOG_SECONDS)
        return processes.result(self._stopped_exit_code if self._is_stop_requested else 0)

    def is_failure(self, code: int) -> bool:
        """Return whether the result of `run` means neither success nor a stop that was requested."""
        return code != 0 and not (self._is_stop_requested and code in (self._stopped_exit_code, TERMINATED))

    def _on_hang(self, watchdog: Watchdog) -> None:
        # The log may be on the file system that the learner is stuck on.
        writer = threading.Thread(target=_write_line, args=(watchdog.describe(),), daemon=True)
        writer.start()
        writer.join(_LOG_SECONDS)
        watchdog.report()
        self._deadline = time.monotonic()

    def _advance(self, processes: LearnerProcesses) -> None:
        now = time.monotonic()
        if self._state is State.STOPPING:
            processes.terminate_rest()
            if self._stall is not None and self._stall.has_expired(now):
                self._deadline = now
        elif self._state is not State.KILLING and (self._is_stop_requested or processes.was_killed):
            self._state = State.STOPPING
            needs_time = processes.terminate(is_requested=self._is_stop_requested)
            if not needs_time:
                self._deadline = now
            elif self._stall is None:
                self._deadline = min(self._deadline, now + self._grace_seconds)
        elif self._state is State.RUNNING and processes.exit_code is not None:
            self._state = State.LINGERING
            self._deadline = min(self._deadline, now + min(self._grace_seconds, _LEFTOVER_SECONDS))
        if now >= self._deadline:
            self._state = State.KILLING
            tree.send(signal.SIGKILL, tree.descendants())

    def _spawn(self) -> int:
        for name in os.listdir("/proc/self/fd"):
            if int(name) > 2 and Path("/proc/self/fd", name).exists():
                os.set_inheritable(int(name), False)
        program = shutil.which(self._command[0]) or self._command[0]
        no_input: tuple[Any, ...] = (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)
        grace = str(max(math.ceil(min(self._grace_seconds, 1e6)), 1))
        # Slurm signals every process of a job. torchrun then kills its ranks after its timeout, by default 30 s.
        environment = {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": grace, **os.environ}
        environment[SHUTDOWN_VARIABLE] = grace  # with an inherited value, the learner could plan past its SIGKILL
        environment[lifecycle.VARIABLE] = self.events
        if not self._is_managed:
            return os.posix_spawn(program, self._command, environment, file_actions=[no_input], setpgroup=0)
        if STANDBY in self._command:
            input_end, self._standby_input = os.pipe()
            no_input = (os.POSIX_SPAWN_DUP2, input_end, 0)
        read_end, output = os.pipe()
        outputs = [(os.POSIX_SPAWN_DUP2, output, number) for number in (1, 2)]
        main = os.posix_spawn(program, self._command, environment, file_actions=[no_input, *outputs])
        os.close(output)
        self._log = threading.Thread(target=_copy, args=(read_end,), daemon=True)  # a hung disk cannot block exit
        self._log.start()
        return main

    def _wait(self, wakeup: int) -> None:
        """Wait for one tick, a signal, the exit of a child, or standard input."""
        ready = select.select([wakeup, *([0] if self._watches_input else [])], [], [], _TICK_SECONDS)[0]
        if wakeup in ready:
            os.read(wakeup, _CHUNK_BYTES)
        if 0 not in ready:
            return
        if not os.read(0, 1):
            self._watches_input = False
            self._is_stop_requested = True
            self._signal_kills_after = time.monotonic()
        elif self._standby_input is not None:
            os.close(self._standby_input)
            self._standby_input = None

    def _on_signal(self, *_: object) -> None:
        now = time.monotonic()
        if now > self._signal_kills_after:
            self._deadline = now
        self._is_stop_requested = True
        self._signal_kills_after = min(self._signal_kills_after, now + _SAME_REQUEST_SECONDS)


def _wake_on_signals() -> int:
    """Return a descriptor that becomes readable when a signal arrives or a child exits."""
    read_end, write_end = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(write_end, warn_on_full_buffer=False)
    return read_end


def _open_lifecycle_file() -> str:
    """Open or create the lifecycle event file, and return a path to it that stays valid if the launcher dies."""
    try:
        descriptor = os.open(os.environ.get(lifecycle.VARIABLE, ""), os.O_RDWR)
    except OSError:
        descriptor = create_memory_file("lifecycle")
    return f"/proc/{os.getpid()}/fd/{descriptor}"


def _write_line(text: str) -> None:
    with contextlib.suppress(OSError):
        os.write(2, f"\n{text}\n".encode())


def _copy(read_end: int) -> None:
    """Copy data from a pipe to standard output, discarding it while the disk is full."""
    num_lost = 0
    while chunk := os.read(read_end, _CHUNK_BYTES):
        try:
            if num_lost:
                os.write(1, f"\n[hf-diloco: {num_lost:,} bytes of output are lost: this log was full]\n".encode())
                num_lost = 0
            num_lost = len(chunk) - os.write(1, chunk)
        except OSError:
            num_lost += len(chunk)


def main() -> int:
    """Run a guard for ``hf-diloco launch`` and return its exit code."""
    waits_for_work = sys.argv[1] == WAIT_FOR_WORK
    grace_seconds, *command = sys.argv[2:] if waits_for_work else sys.argv[1:]
    return Guard(command, float(grace_seconds), waits_for_work=waits_for_work).run()


if __name__ == "__main__":
    sys.exit(main())
