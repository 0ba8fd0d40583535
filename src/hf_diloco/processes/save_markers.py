"""The files with which the learners of one launch say whether their shared directories have the final model.

One learner's save is enough for all of them. Each file holds the key of the run, which changes when it is extended.
"""

from contextlib import suppress
from pathlib import Path


class SaveMarkers:
    """Reads and writes the markers. ``path`` is the value of ``HF_DILOCO_SAVED_MARKER``."""

    def __init__(self, path: Path) -> None:
        self._saved = path
        self._missed = path.with_name(f"{path.name}-missed")

    def mark_saved(self, run_key: str) -> None:
        """Record that a script has ended after saving the final model."""
        with suppress(OSError):  # The other learners then run to their end.
            self._saved.write_text(run_key)

    def mark_missed(self, run_key: str) -> None:
        """Record that a script has ended without saving it."""
        self._missed.write_text(run_key)

    def is_saved(self, run_key: str) -> bool:
        """Return whether any script has saved the final model of a run."""
        return _read(self._saved) == run_key

    def take_missed(self) -> bool:
        """Return whether a script has missed its save and no other has made up for it, and forget the former."""
        run_key = _read(self._missed)
        self._missed.unlink(missing_ok=True)
        return run_key is not None and not self.is_saved(run_key)


def _read(path: Path) -> str | None:
    try:
        return path.read_text()
    except OSError:
        return None
