"""Keeps DataLoader workers alive after SIGTERM, so that a preempted learner can finish its step and save.

Slurm and service managers send the signal to every process of a job. Python starts workers from a fork server by
default on Linux. That server dies of the signal, and its workers then exit whatever their own handlers do. During
training, workers are therefore forked from the training process, unless a DataLoader has its own
``multiprocessing_context`` or the script has chosen ``spawn``.
"""

import atexit
import mmap
import multiprocessing
import os
import signal
from typing import Any

from torch.utils.data._utils import signal_handling

_NAME = "_set_worker_signal_handlers"
_original: Any = None
_exiting: mmap.mmap | None = None
_has_replaced_fork_server = False


def shield() -> None:
    """Make new DataLoader workers ignore SIGTERM, so that they keep running until this process exits."""
    global _original, _exiting, _has_replaced_fork_server
    if multiprocessing.get_start_method() == "forkserver":
        multiprocessing.set_start_method("fork", force=True)
        _has_replaced_fork_server = True
    if not hasattr(signal_handling, _NAME) or getattr(signal_handling, _NAME) is _set_worker_signal_handlers:
        return
    if _exiting is None:
        _exiting = mmap.mmap(-1, 1)
        atexit.register(_announce_exit, os.getpid())  # runs before multiprocessing's, which sends SIGTERM and joins
    _original = getattr(signal_handling, _NAME)
    setattr(signal_handling, _NAME, _set_worker_signal_handlers)


def unshield() -> None:
    """Restore the start method and the default SIGTERM handling for new DataLoader workers."""
    global _has_replaced_fork_server
    if _has_replaced_fork_server:
        multiprocessing.set_start_method("forkserver", force=True)
        _has_replaced_fork_server = False
    if getattr(signal_handling, _NAME, None) is _set_worker_signal_handlers:
        setattr(signal_handling, _NAME, _original)


def _set_worker_signal_handlers() -> None:
    _original()
    signal.signal(signal.SIGTERM, _on_sigterm)


def _on_sigterm(*_: object) -> None:
    assert _exiting is not None
    if _exiting[0]:
        os._exit(0)


def _announce_exit(pid: int) -> None:
    if _exiting is not None and os.getpid() == pid:
        _exiting[0] = 1
