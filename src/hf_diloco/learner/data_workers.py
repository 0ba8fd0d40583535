"""Keeps DataLoader workers alive after SIGTERM, which Slurm and service managers send to every process of a job."""

import atexit
import contextlib
import mmap
import os
import signal
from typing import Any

from torch.utils.data._utils import signal_handling

from hf_diloco.data.sources.forked_workers import forked_workers

_NAME = "_set_worker_signal_handlers"
_original: Any = None
_exiting: mmap.mmap | None = None
_start_method = contextlib.ExitStack()


def shield() -> None:
    """Make new DataLoader workers ignore SIGTERM, so that they keep running until this process exits."""
    global _original, _exiting
    _start_method.enter_context(forked_workers())
    if not hasattr(signal_handling, _NAME) or getattr(signal_handling, _NAME) is _set_worker_signal_handlers:
        return
    if _exiting is None:
        _exiting = mmap.mmap(-1, 1)
        atexit.register(_announce_exit, os.getpid())  # runs before multiprocessing's, which sends SIGTERM and joins
    _original = getattr(signal_handling, _NAME)
    setattr(signal_handling, _NAME, _set_worker_signal_handlers)


def unshield() -> None:
    """Restore the start method and the default SIGTERM handling for new DataLoader workers."""
    _start_method.close()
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
