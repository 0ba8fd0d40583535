"""Per-fragment locks that synchronize merges with the checkpoint thread."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from hf_diloco.errors import DiLoCoError
from hf_diloco.storage.files import NotWrittenError


class FragmentGate:
    """Prevents merges from modifying a fragment while it is being checkpointed, which avoids having to copy it."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._uncommitted: set[int] = set()
        self._reading: set[int] = set()
        self._is_closed = False
        self._journal_error: Exception | None = None

    def begin_merge(self, fragment_index: int) -> bool:
        """Try to lock a fragment for a merge. Return ``False`` without blocking if it is being checkpointed."""
        with self._changed:
            if fragment_index in self._reading:
                return False
            self._uncommitted.add(fragment_index)
            return True

    def commit(self, fragment_index: int) -> None:
        """Unlock a fragment after its merge has been committed to the event tape."""
        with self._changed:
            self._uncommitted.discard(fragment_index)
            self._changed.notify_all()

    def stall(self, journal_error: Exception | None) -> None:
        """Signal why merges cannot be committed for now, or that they can again.

        A checkpoint that waits for one then fails, because its partial files may take the room that the journal needs.
        """
        with self._changed:
            self._journal_error = journal_error
            self._changed.notify_all()

    def close(self) -> None:
        """Signal that no more merges will be committed, and wake up any waiting threads."""
        with self._changed:
            self._is_closed = True
            self._changed.notify_all()

    @contextmanager
    def reading(self, fragment_index: int) -> Iterator[None]:
        """Lock a fragment for reading once its pending merge is committed. Raise if that cannot happen now."""
        try:
            with self._changed:
                self._reading.add(fragment_index)  # before waiting, or back-to-back merges could starve the reader
                self._changed.wait_for(
                    lambda: fragment_index not in self._uncommitted or self._is_closed or self._journal_error
                )
                if fragment_index in self._uncommitted:
                    text = f"The checkpoint was cancelled during a merge of fragment {fragment_index}."
                    if self._journal_error is not None:
                        raise NotWrittenError(f"{text} {self._journal_error}") from self._journal_error
                    raise DiLoCoError(text)
            yield
        finally:
            with self._changed:
                self._reading.discard(fragment_index)
