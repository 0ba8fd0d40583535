"""A helper that records host-device synchronizations, on a GPU or on the emulator."""

import contextlib
import sys
import threading
import warnings
from unittest import mock

import torch

_PLUMBING = {"torch", "cuda_emulator", "warnings", "_py_warnings", "contextlib", "functools", "host_waits"}


@contextlib.contextmanager
def host_waits():
    """Yield a list that records the ``module:line`` of every device synchronization in this thread."""
    sites = []
    thread = threading.current_thread()

    def note():
        if threading.current_thread() is not thread:
            return
        frame = sys._getframe()
        while frame.f_globals["__name__"].partition(".")[0] in _PLUMBING:
            frame = frame.f_back
        sites.append(f"{frame.f_globals['__name__']}:{frame.f_lineno}")

    def noting(function):
        def wrapper(*args, **kwargs):
            note()
            return function(*args, **kwargs)

        return wrapper

    with (
        warnings.catch_warnings(),
        mock.patch.object(torch.cuda.Event, "synchronize", noting(torch.cuda.Event.synchronize)),
        mock.patch.object(torch.cuda, "synchronize", noting(torch.cuda.synchronize)),
    ):
        warnings.filterwarnings("ignore", "Synchronization debug mode is a prototype")
        warnings.filterwarnings("always", "called a synchronizing CUDA operation")
        warnings.showwarning = lambda message, *_: note() if "synchronizing CUDA" in str(message) else None
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield sites
        finally:
            torch.cuda.set_sync_debug_mode("default")
