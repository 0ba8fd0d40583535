"""The files with which the learners of one launch say whether their shared directories have the final model.

One learner's save is enough for all of them. Both files name the run by its key, which changes when it is extended.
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

    def mark_missed(self, run_key: str, problem: str) -> None:
        """Record that a script has ended without saving it, and what to tell the user."""
        self._missed.write_text(f"{run_key}\n{problem}")

    def is_saved(self, run_key: str) -> bool:
        """Return whether any script has saved the final model of a run."""
        return _read(self._saved) == run_key

    def take_problem(self) -> str:
        """Return and forget the problem of a script that has missed its save, unless another has made up for it."""
        run_key, _, problem = _read(self._missed).partition("\n")
        self._missed.unlink(missing_ok=True)
        return "" if self.is_saved(run_key) else problem


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
