"""``python -m hf_diloco.processes.guard GRACE_SECONDS COMMAND...``: runs a command and leaves nothing of it behind.

``accelerate launch`` does not pass SIGTERM on to the training script, and whoever started both may be killed with
-9. So each child of ``hf-diloco launch`` has a guard above it, which adopts what its parents leave behind
(PR_SET_CHILD_SUBREAPER). When its standard input ends, because launch closed it or is dead, or a signal tells it to,
it sends SIGTERM to the training processes, and SIGKILL to all that is still there after the grace time, or at another
signal. It ends when the last process is gone, with the command's exit code (128 + n for one killed by signal n).
What the command prints comes to it through a pipe, and it writes that to its own standard output, the log: who trains
would die of a ``print`` on a full disk.

``hf-diloco guard`` is the same for a learner that is started by hand or is the first process of a container; its
standard input does not matter, and the command prints where it does.

Only the standard library is loaded here: a guard costs 10 MB.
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

_PR_SET_CHILD_SUBREAPER = 36
_TICK_SECONDS = 0.1
_LEFTOVER_SECONDS = 5.0  # for what a command that ended by itself has left running
_LOG_SECONDS = 5.0  # for the last lines, on a disk that hangs
_CHUNK_BYTES = 2**16
_SAME_REQUEST_SECONDS = 3.0  # SIGTERM to all processes of a job, and passed on by somebody, comes twice
_TERMINATED = 128 + signal.SIGTERM
_PROGRAMS = ("accelerate", "accelerate-launch", "torchrun")
_MODULES = ("accelerate.commands.launch", "accelerate.commands.accelerate_cli", "torch.distributed.run")
STANDBY = "hf_diloco.integrations.standby"  # the module that waits for the end of its standard input
_NUM_WORDS = 6  # `python -u -m module` or `python /venv/bin/accelerate launch`; after these come the script's own


def stop_signals() -> list[signal.Signals]:
    """Those that ask for an end: not SIGHUP where it is ignored already, which is what ``nohup`` does."""
    is_deaf = signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    return [signal.SIGTERM, signal.SIGINT, *([] if is_deaf else [signal.SIGHUP])]


class Guard:
    """The processes of one command.

    Args:
        command: program and arguments.
        grace_seconds: from SIGTERM (or the violent death of the command) to SIGKILL for what is left.
        on_leash: the end of standard input is a request to stop, and what the command prints is copied into a log.
            Otherwise this is a foreground process, and the command gets a process group of its own: Ctrl-C in the
            terminal is for the guard alone.
        stopped_exit_code: if not 0, the exit code for a command that ended because it was asked to stop.
    """

    def __init__(
        self, command: list[str], grace_seconds: float, *, on_leash: bool = True, stopped_exit_code: int = 0
    ) -> None:
        self._command = command
        self._grace_seconds = grace_seconds
        self._is_of_launch = self._on_leash = on_leash  # the leash may end
        self._stopped_exit_code = stopped_exit_code
        self._told_at: float | None = None
        self._at_once = False
        self._exit_code: int | None = None
        self._log: threading.Thread | None = None
        self._input: int | None = None  # of a command that stands by
        self._heirs: dict[int, int | None] = {}  # exit codes of what the command left to us when it died

    def run(self) -> int:
        """Run the command to its end, and all that it started. Returns its exit code."""
        for number in stop_signals():
            signal.signal(number, self._on_signal)
        ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        main = self._spawn()
        deadline = None
        terminated = False
        while self._reap(main):
            self._wait_a_tick()
            died = self._exit_code is not None and self._exit_code > 128
            if (died or self._told_at is not None) and not terminated:
                terminated = True
                self._terminate(main)
            if deadline is None and (terminated or self._exit_code is not None):
                seconds = self._grace_seconds if terminated else min(self._grace_seconds, _LEFTOVER_SECONDS)
                deadline = time.monotonic() + seconds
            if self._at_once or (deadline is not None and time.monotonic() >= deadline):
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
        if not self._on_leash:
            return os.posix_spawn(program, self._command, environment, file_actions=[no_input], setpgroup=0)
        if STANDBY in self._command[:_NUM_WORDS]:
            waits, self._input = os.pipe()
            no_input = (os.POSIX_SPAWN_DUP2, waits, 0)
        printed, output = os.pipe()
        outputs = [(os.POSIX_SPAWN_DUP2, output, number) for number in (1, 2)]
        main = os.posix_spawn(program, self._command, environment, file_actions=[no_input, *outputs])
        os.close(output)
        self._log = threading.Thread(target=_copy, args=(printed,), daemon=True)  # a disk that hangs holds up no end
        self._log.start()
        return main

    def _wait_a_tick(self) -> None:
        if not self._on_leash:
            time.sleep(_TICK_SECONDS)
        elif select.select([0], [], [], _TICK_SECONDS)[0]:
            if not os.read(0, 1):
                self._on_leash = False
                self._told_at = -math.inf  # any signal after this is another request
            elif self._input is not None:
                os.close(self._input)  # it is its turn
                self._input = None

    def _on_signal(self, *_: object) -> None:
        now = time.monotonic()
        self._at_once = self._told_at is not None and now - self._told_at > _SAME_REQUEST_SECONDS
        self._told_at = self._told_at or now

    def _terminate(self, main: int) -> None:
        """SIGTERM to the training processes: the children of a launcher, or what ``hf-diloco launch`` runs without one.

        A launcher that is left alone ends when they do, with their exit code; if it got SIGTERM it would die, or
        pass it on to be told twice. What they have started themselves is theirs to end; if they are dead, it is ended
        at once, since a restart waits for it.
        """
        parents = _parents()
        told = set()
        if is_launcher(self._command):
            told = {pid for pid, parent in parents.items() if parent in (main, os.getpid())} - {main}
        elif self._is_of_launch:
            told = {main} & parents.keys()
            self._at_once = self._at_once or not told
        _send(signal.SIGTERM, told or _descendants())

    def _reap(self, main: int) -> bool:
        """Whether any process is left; notes exit codes."""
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
                self._heirs = {pid: None for pid, parent in _parents().items() if parent == os.getpid()}
            elif pid in self._heirs:
                self._heirs[pid] = code

    def _result(self) -> int:
        """The command's exit code; for a launcher that died of SIGTERM, how the training processes have ended."""
        code = self._exit_code or 0
        if code == _TERMINATED and self._heirs and is_launcher(self._command):
            code = max(code or 0 for code in self._heirs.values())
        # A launcher that receives SIGTERM itself exits with 1 or 143, however its ranks ended.
        is_stopped = code in (0, _TERMINATED) or (code == 1 and is_launcher(self._command))
        if self._stopped_exit_code and self._told_at is not None and is_stopped:
            return self._stopped_exit_code
        return code


def _copy(printed: int) -> None:
    """Write to standard output what comes through this pipe; what a full disk does not take is lost."""
    num_lost = 0
    while chunk := os.read(printed, _CHUNK_BYTES):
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
                continue  # it ended just now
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
    """Whether this command line is that of ``accelerate launch`` or ``torchrun``."""
    return any(os.path.basename(word) in _PROGRAMS or word in _MODULES for word in command[:_NUM_WORDS])


def main() -> int:
    """A guard on the leash of ``hf-diloco launch``. Returns its exit code."""
    return Guard(sys.argv[2:], float(sys.argv[1])).run()


if __name__ == "__main__":
    sys.exit(main())
