"""Detect preemption, so that the learner can send its remaining progress, disconnect and save a checkpoint."""

import importlib.metadata
import logging
import os
import select
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import NoReturn

from hf_diloco.learner import data_workers
from hf_diloco.processes import lifecycle, tree

logger = logging.getLogger(__name__)

_SAME_REQUEST_SECONDS = 3.0  # a SIGTERM sent to a whole job arrives twice if a launcher forwards it


class Preemption:
    """Detects preemption by watching for SIGTERM and for the exit of the launcher process.

    The launcher is monitored because it may be killed, or exit on SIGTERM without forwarding the signal. The exit of
    any other parent process is ignored, so that ``nohup python train.py &`` works.

    The signal handler records the signal and calls the previous handler. If that handler raises, the exception is
    deferred until :meth:`exit`. A second SIGTERM kills the process. No handler is installed outside the main thread, or
    if SIGTERM is ignored or handled by native code.

    Args:
        is_training: A callback that returns whether a stack frame is inside a training loop that checks ``reason``. If
            it returns False, training has already failed, and the signal is passed to the previous handler.
    """

    def __init__(self, is_training: Callable[[FrameType | None], bool]) -> None:
        self._is_training = is_training
        self._signalled_at: float | None = None
        self._raised: BaseException | None = None
        self._launcher: int | None = None
        self._is_watching = False
        self._warns_of_early_kill = False

    def watch(self) -> None:
        """Install the SIGTERM handler and start monitoring the launcher process."""
        if threading.current_thread() is not threading.main_thread():
            return
        parent = os.getppid()
        self._launcher = parent if tree.is_launcher(tree.command_of(parent)) else None
        self._warns_of_early_kill = bool(self._launcher) and "TORCHELASTIC_RUN_ID" not in os.environ
        self._previous = signal.getsignal(signal.SIGTERM)
        if self._previous == signal.SIG_DFL or callable(self._previous):
            signal.signal(signal.SIGTERM, self._on_signal)
            data_workers.shield()
            self._is_watching = True
            lifecycle.report(lifecycle.EventKind.TRAINING)

    def end(self) -> None:
        """Restore the previous SIGTERM handler and stop monitoring the launcher. Idempotent."""
        self._launcher = None
        if self._is_watching and threading.current_thread() is threading.main_thread():
            self._is_watching = False
            data_workers.unshield()
            if self._signalled_at is None:  # otherwise a checkpoint may still have to be saved
                lifecycle.report(lifecycle.EventKind.STARTED)
            if signal.getsignal(signal.SIGTERM) == self._on_signal:  # unless it was replaced since
                signal.signal(signal.SIGTERM, self._previous)

    @property
    def reason(self) -> str | None:
        """The cause of the preemption, or None."""
        if self._signalled_at is not None:
            return "SIGTERM"
        if self._launcher is not None and os.getppid() != self._launcher:
            _replace_broken_stderr()
            return "its launcher exited"
        return None

    @property
    def elapsed_seconds(self) -> float:
        """The time since this process received SIGTERM, or 0 if it has not."""
        return 0.0 if self._signalled_at is None else time.monotonic() - self._signalled_at

    def requested(self) -> bool:
        if self._warns_of_early_kill and self._signalled_at is not None:
            self._warns_of_early_kill = False
            _warn_of_early_kill()
        return self.reason is not None

    def exit(self) -> NoReturn:
        """Exit by raising the exception deferred from the previous SIGTERM handler, or ``SystemExit(0)``."""
        raise self._raised or SystemExit(0)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if not self._is_watching or not self._is_training(frame):
            if signal.getsignal(number) == self._on_signal:
                self.end()
                signal.signal(number, self._previous)
                os.kill(os.getpid(), number)
            elif callable(self._previous):  # a later handler called this one, so a new signal would loop
                self._previous(number, frame)
            return
        if self._signalled_at is not None and now - self._signalled_at > _SAME_REQUEST_SECONDS:
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
            os._exit(128 + number)  # PID 1 of a container ignores signals without a handler
        self._signalled_at = self._signalled_at or now
        if callable(self._previous):
            try:
                self._previous(number, frame)
            except BaseException as raised:
                self._raised = self._raised or raised


def _warn_of_early_kill() -> None:
    version = importlib.metadata.version("accelerate")
    if [int(part) for part in version.split(".")[:2]] >= [1, 16]:
        logger.warning(
            "`accelerate launch` %s kills this script 5 s after SIGTERM, which may be too soon to save. Start it with "
            "`hf-diloco join`, `hf-diloco guard accelerate launch` or `python`.",
            version,
        )


def _replace_broken_stderr() -> None:
    """Redirect stderr to stdout if it was a pipe to the launcher, so that a progress bar cannot prevent the save."""
    poller = select.poll()
    poller.register(2, select.POLLERR)
    if poller.poll(0):
        os.dup2(1, 2)
