"""Tracks whether this process has joined a run, and runs cleanup callbacks when it does."""

import threading
from contextlib import ExitStack

until_joined = ExitStack()  # closed when the process joins
_joined = threading.Event()


def mark_joined() -> None:
    """Mark this process as joined, and remove the hooks that are only needed before joining."""
    _joined.set()
    until_joined.close()


def has_joined() -> bool:
    """Return whether this process has joined a run."""
    return _joined.is_set()
