"""Records that this process has joined a run, for the hooks that wait for it."""

from __future__ import annotations

import threading
from contextlib import ExitStack

until_joined = ExitStack()  # closed when the process joins
_joined = threading.Event()


def mark_joined() -> None:
    """Record that this process is a learner, so its optimizers and child processes need no hooks."""
    _joined.set()
    until_joined.close()


def has_joined() -> bool:
    """Return whether this process has joined a run."""
    return _joined.is_set()
