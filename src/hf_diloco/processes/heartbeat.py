"""Reports that the training thread is making progress, also during a long evaluation or compilation."""

import ctypes
import faulthandler
import os
import threading
import time
from collections.abc import Callable

from hf_diloco.processes import lifecycle
from hf_diloco.processes.activity import MIN_CPU_SHARE
from hf_diloco.systems import is_linux

_INTERVAL_SECONDS = 5.0
_BEATS_PER_TIMEOUT = 10
_SEMAPHORE_BYTES = 128  # at least the size of sem_t


class Heartbeat:
    """Sends heartbeats to the guard's `Watchdog` for as long as the training thread makes progress.

    The thread makes progress if it calls `beat`, or if it both uses the CPU and executes Python code. Neither of these
    two is enough alone: a wait for a stuck GPU spins in native code, and a wait for a stuck DataLoader worker wakes up
    the interpreter every few seconds.
    """

    def __init__(self) -> None:
        self._has_beaten = False
        self._stopped = threading.Event()
        self._on_progress: Callable[[], object] = lambda: None
        self._watched_pid: int | None = None

    def start(self, timeout_seconds: float, on_progress: Callable[[], object]) -> None:
        """Start watching the calling thread. The guard only kills a process that trains in its main thread.

        Args:
            timeout_seconds: The time without progress after which the guard kills the learner. With 0, this process
                does not ask for that.
            on_progress: Called in a background thread with each heartbeat. That includes those of the other ranks on
                this node, and those that the guard sends for a busy process such as a DataLoader worker.
        """
        probe = _MainThreadProbe() if is_linux() and threading.current_thread() is threading.main_thread() else None
        if probe is not None and lifecycle.VARIABLE in os.environ:
            faulthandler.register(lifecycle.stack_signal(), file=2)
            lifecycle.report(lifecycle.EventKind.WATCHED, str(timeout_seconds))
            self._watched_pid = os.getpid()
        seconds = min(timeout_seconds / _BEATS_PER_TIMEOUT, _INTERVAL_SECONDS) or _INTERVAL_SECONDS
        self._on_progress = on_progress
        threading.Thread(target=self._run, args=(seconds, probe), name="hf-diloco heartbeat", daemon=True).start()

    def beat(self) -> None:
        """Record progress, such as a completed batch or another turn of a wait for the syncer."""
        self._has_beaten = True

    def stop(self) -> None:
        """Stop watching. Idempotent."""
        # The callback refers to the learner. If the daemon thread dropped the last reference while the interpreter
        # shuts down, it would be ended inside the destructor of a tensor, which aborts the process.
        self._on_progress = lambda: None
        self._stopped.set()
        if self._watched_pid == os.getpid():
            self._watched_pid = None
            lifecycle.report(lifecycle.EventKind.WATCHED, "0")

    def _run(self, seconds: float, probe: _MainThreadProbe | None) -> None:
        events = os.environ.get(lifecycle.VARIABLE, "")
        last_beat = lifecycle.last_beat(events)
        while not self._stopped.wait(seconds):
            has_worked = self._has_beaten or (probe is not None and probe.has_worked())
            if has_worked:
                self._has_beaten = False
                lifecycle.beat(events)
            previous_beat, last_beat = last_beat, lifecycle.last_beat(events)
            if has_worked or last_beat != previous_beat:
                self._on_progress()


class _MainThreadProbe:
    """Finds out whether the main thread is working, without interrupting it.

    The interpreter runs a "pending call" the next time that the main thread executes Python code. The call used here
    is the C function ``sem_post``, so no Python code is injected into a compiled region or an exception handler.
    """

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._libc.malloc.restype = ctypes.c_void_p
        # It is never freed, because a call may still be pending when the interpreter shuts down.
        self._semaphore = ctypes.c_void_p(self._libc.malloc(_SEMAPHORE_BYTES))
        self._libc.sem_init(self._semaphore, 0, 1)
        self._clock = time.pthread_getcpuclockid(threading.get_ident())
        self._cpu_seconds = time.clock_gettime(self._clock)
        self._checked_at = time.monotonic()

    def has_worked(self) -> bool:
        """Return whether the main thread has executed Python code and used the CPU since the last call."""
        has_run_python = bool(self._libc.sem_trywait(self._semaphore) == 0)
        if has_run_python and ctypes.pythonapi.Py_AddPendingCall(self._libc.sem_post, self._semaphore) != 0:
            self._libc.sem_post(self._semaphore)  # the interpreter's queue is full, so try again next time
        now, cpu_seconds = time.monotonic(), time.clock_gettime(self._clock)
        has_computed = cpu_seconds - self._cpu_seconds >= MIN_CPU_SHARE * (now - self._checked_at)
        self._checked_at, self._cpu_seconds = now, cpu_seconds
        return has_run_python and has_computed
