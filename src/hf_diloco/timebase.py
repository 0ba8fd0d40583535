"""The clock of the code that runs in both real and virtual time. Such a module imports this one as ``time``."""

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from contextvars import ContextVar

_virtual_clock: ContextVar[Callable[[], float] | None] = ContextVar("virtual_clock", default=None)


def monotonic() -> float:
    """Return ``time.monotonic()``, or the virtual time if this thread is running a simulation."""
    clock = _virtual_clock.get()
    return time.monotonic() if clock is None else clock()


def virtual(clock: Callable[[], float]) -> AbstractContextManager[object]:
    """Make :func:`monotonic` read ``clock`` in this thread, until the ``with`` block ends."""
    return _virtual_clock.set(clock)
