"""Runs a command and cleans up all its processes: ``python -m hf_diloco.processes.guard GRACE_SECONDS COMMAND...``.

This is needed because ``accelerate launch`` does not forward SIGTERM and may itself be killed. The guard adopts
orphaned processes (PR_SET_CHILD_SUBREAPER). When its standard input closes or it receives a signal, it sends SIGTERM to
the training processes, and then SIGKILL after the grace period or a second signal. It also copies the command's output
to the log, so that ``print`` cannot fail on a full disk. It only imports the standard library and uses 10 MB of memory.
"""

from __future__ import annotations

import ctypes
import math
import os
import select
import shutil
import signal
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

from hf_diloco.processes import lifecycle
from hf_diloco.processes.memory_file import create_memory_file

_PR_SET_CHILD_SUBREAPER = 36
_TICK_SECONDS = 0.1
_LEFTOVER_SECONDS = 5.0  # grace period for processes that outlive a normal exit
_LOG_SECONDS = 5.0  # limits the wait for the last output if the disk hangs
_CHUNK_BYTES = 2**16
_SAME_REQUEST_SECONDS = 3.0  # a job-wide SIGTERM that is also forwarded arrives twice
_TERMINATED = 128 + signal.SIGTERM
_PROGRAMS = ("accelerate", "accelerate-launch", "torchrun")
_MODULES = ("accelerate.commands.launch", "accelerate.commands.accelerate_cli", "torch.distributed.run")
STANDBY = "hf_diloco.integrations.standby"  # the module that waits for the end of its standard input
_NUM_WORDS = 6  # `python -u -m module` or `python /venv/bin/accelerate launch`; the script's arguments follow


def stop_signals() -> list[signal.Signals]:
    """Return the signals that request a stop. SIGHUP is left out if it is ignored, as under ``nohup``."""
    ignores_hangup = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return [signal.SIGTERM, signal.SIGINT, *([] if ignores_hangup else [signal.SIGHUP])]


class Guard:
    """Supervises the process tree of one command.

    Args:
        command: The program and its arguments.
        grace_seconds: How long to wait before sending SIGKILL after a stop request, or after a signal kills the
            command.
        on_leash: Whether to stop when standard input closes and to copy the command's output. If False (as in
            ``hf-diloco guard``), the command runs in its own process group, so that Ctrl-C only reaches the guard.
        stopped_exit_code: If nonzero, the exit code to return after a requested stop.
    """

    def __init__(
        self, command: list[str], grace_seconds: float, *, on_leash: bool = True, stopped_exit_code: int = 0
    ) -> None:
        self._command = command
        self._grace_seconds = grace_seconds
        self._is_managed = self._on_leash = on_leash  # _on_leash is cleared when standard input closes
        self._stopped_exit_code = stopped_exit_code
        self._stop_requested_at: float | None = None
        self._kill_now = False
        self._exit_code: int | None = None
        self._log: threading.Thread | None = None
        self._input: int | None = None  # closing this pipe activates a standby
        self._orphans: dict[int, int | None] = {}  # exit codes of the children that outlived the command
        self._events = ""  # path of the lifecycle file
        self._signalled: set[int] = set()
        self._nested: set[int] = set()  # trainers that were signalled before their ancestors

    def run(self) -> int:
        """Run the command, wait for all its processes and return its exit code (128 + n if killed by signal n)."""
        for number in stop_signals():
            signal.signal(number, self._on_signal)
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        main = self._spawn()
        deadline = None
        terminated = False
        while self._reap(main):
            self._wait_for_tick()
            died = self._exit_code is not None and self._exit_code > 128
            if (died or self._stop_requested_at is not None) and not terminated:
                terminated = True
                self._terminate(main)
            elif terminated:
                self._terminate_rest()
            if deadline is None and (terminated or self._exit_code is not None):
                seconds = self._grace_seconds if terminated else min(self._grace_seconds, _LEFTOVER_SECONDS)
                deadline = time.monotonic() + seconds
            if self._kill_now or (deadline is not None and time.monotonic() >= deadline):
                _send(signal.SIGKILL, _descendants())
        if self._log:
            self._log.join(_LOG_SECONDS)
        return self._result()

    def _spawn(self) -> int:
        for name in os.listdir("/proc/self/fd"):
            if int(name) > 2 and Path("/proc/self/fd", name).exists():
                os.set_inheritable(int(name), False)
        program = shutil.which(self._command[0]) or self._command[0]
        no_input: tuple[Any, ...] = (os.POSIX_SPAWN_OPEN, 0, os.devnull, os.O_RDONLY, 0)
        # Slurm signals every process of a job. torchrun then kills its ranks after this time, by default 30 s.
        environment = {"TORCH_ELASTIC_SHUTDOWN_TIMEOUT": str(math.ceil(min(self._grace_seconds, 1e6))), **os.environ}
        environment[lifecycle.VARIABLE] = self._events = _open_lifecycle_file()
        if not self._on_leash:
            return os.posix_spawn(program, self._command, environment, file_actions=[no_input], setpgroup=0)
        if STANDBY in self._command[:_NUM_WORDS]:
            input_end, self._input = os.pipe()
            no_input = (os.POSIX_SPAWN_DUP2, input_end, 0)
        read_end, output = os.pipe()
        outputs = [(os.POSIX_SPAWN_DUP2, output, number) for number in (1, 2)]
        main = os.posix_spawn(program, self._command, environment, file_actions=[no_input, *outputs])
        os.close(output)
        self._log = threading.Thread(target=_copy, args=(read_end,), daemon=True)  # a hung disk cannot block exit
        self._log.start()
        return main

    def _wait_for_tick(self) -> None:
        if not self._on_leash:
            time.sleep(_TICK_SECONDS)
        elif select.select([0], [], [], _TICK_SECONDS)[0]:
            if not os.read(0, 1):
                self._on_leash = False
                self._stop_requested_at = -math.inf  # any signal after this is another request
            elif self._input is not None:
                os.close(self._input)
                self._input = None

    def _on_signal(self, *_: object) -> None:
        now = time.monotonic()
        self._kill_now = self._stop_requested_at is not None and now - self._stop_requested_at > _SAME_REQUEST_SECONDS
        self._stop_requested_at = self._stop_requested_at or now

    def _terminate(self, main: int) -> None:
        """Send SIGTERM to the training processes of the command.

        A launcher such as ``torchrun`` is not signaled, because it would either die or send the ranks a second SIGTERM.
        It exits by itself with the exit code of its ranks, and the ranks stop their own child processes. If no rank is
        alive, the remaining processes are killed immediately to speed up the restart.

        If a rank runs the trainer in a subprocess (as `swift sft` does), only the trainer is signaled, because its
        parent processes would close its pipes or die without forwarding the signal.
        """
        parents = _parents()
        targets = set()
        if is_launcher(self._command):
            targets = {pid for pid, parent in parents.items() if parent in (main, os.getpid())} - {main}
        elif self._is_managed:
            targets = {main} & parents.keys()
        trainers = self._trainers()
        if trainers - targets - {main} and (self._stop_requested_at is not None or self._exit_code == _TERMINATED):
            targets = self._nested = trainers
        elif self._is_managed and not targets and not is_launcher(self._command):
            self._kill_now = True
        self._signal_once(targets or _descendants())

    def _terminate_rest(self) -> None:
        """Send SIGTERM to any newly started trainers, or to all remaining processes if no trainer is left."""
        if trainers := self._trainers():
            self._signal_once(trainers)
        elif self._nested or self._exit_code is not None:
            self._signal_once(_descendants())

    def _trainers(self) -> set[int]:
        events = lifecycle.read(self._events)
        return {event.pid for event in events if event.kind is lifecycle.Kind.TRAINING} & _descendants()

    def _signal_once(self, pids: set[int]) -> None:
        _send(signal.SIGTERM, pids - self._signalled)
        self._signalled |= pids

    def _reap(self, main: int) -> bool:
        """Reap exited child processes, and return whether any are still running."""
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)
            except ChildProcessError:
                return False
            if pid == 0:
                return True
            code = os.waitstatus_to_exitcode(status)
            code = code if code >= 0 else 128 - code
            if pid == main:
                self._exit_code = code
                self._orphans = {pid: None for pid, parent in _parents().items() if parent == os.getpid()}
            elif pid in self._orphans:
                self._orphans[pid] = code

    def _result(self) -> int:
        """Return the command's exit code, using the ranks' exit status if SIGTERM killed their parent process."""
        code = self._exit_code or 0
        if self._nested:  # the trainers' ancestors were terminated, so their exit codes are meaningless
            last = {event.pid: event.kind for event in lifecycle.read(self._events)}
            if all(last.get(pid) is lifecycle.Kind.EXITED for pid in self._nested):
                code = 0
            elif code in (0, _TERMINATED):
                return 1
        elif code == _TERMINATED and self._orphans and is_launcher(self._command):
            code = max(code or 0 for code in self._orphans.values())
        elif code > 256 - signal.SIGRTMAX and lifecycle.find_failure(lifecycle.read(self._events)).is_external:
            code = 128 + 256 - code  # the parent of a killed trainer passed on its negative return code
        # A launcher that receives SIGTERM itself exits with 1 or 143, however its ranks ended.
        is_stopped = code in (0, _TERMINATED) or (code == 1 and is_launcher(self._command))
        if self._stopped_exit_code and self._stop_requested_at is not None and is_stopped:
            return self._stopped_exit_code
        return code


def _open_lifecycle_file() -> str:
    """Open or create the lifecycle event file, and return a path to it that stays valid if the launcher dies."""
    try:
        descriptor = os.open(os.environ.get(lifecycle.VARIABLE, ""), os.O_RDWR)
    except OSError:
        descriptor = create_memory_file("lifecycle")
    return f"/proc/{os.getpid()}/fd/{descriptor}"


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


def _parents() -> dict[int, int]:
    parents = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                stat = (entry / "stat").read_text()
            except OSError:
                continue  # it has just exited
            parents[int(entry.name)] = int(stat.rpartition(")")[2].split()[1])
    return parents


def _descendants() -> set[int]:
    parents = _parents()
    found = {os.getpid()}
    while grown := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= grown
    return found - {os.getpid()}


def _send(number: int, pids: Iterable[int]) -> None:
    for pid in pids:
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            continue


def is_launcher(command: Sequence[str]) -> bool:
    """Return whether a command line runs ``accelerate launch`` or ``torchrun``."""
    return any(os.path.basename(word) in _PROGRAMS or word in _MODULES for word in command[:_NUM_WORDS])


def main() -> int:
    """Run a guard for ``hf-diloco launch`` and return its exit code."""
    return Guard(sys.argv[2:], float(sys.argv[1])).run()


if __name__ == "__main__":
    sys.exit(main())
