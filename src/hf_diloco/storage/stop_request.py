"""The file with which ``hf-diloco stop`` asks the syncer to stop. Unlike a message, no learner can send it."""

import contextlib
import math
from pathlib import Path

from hf_diloco.storage.files import write_whole


class StopRequest:
    """The request in a run directory. It holds the seconds that the learners have to merge their steps."""

    def __init__(self, run_path: Path) -> None:
        self._path = run_path / "stop-request"

    def write(self, seconds: float) -> None:
        """Make the request."""
        write_whole(self._path, f"{seconds}\n")

    def read(self) -> float | None:
        """Return the seconds, or None if there is no valid request."""
        try:
            seconds = float(self._path.read_bytes())
        except OSError, ValueError:
            return None
        return seconds if math.isfinite(seconds) else None

    def clear(self) -> None:
        """Remove the request, if there is one."""
        with contextlib.suppress(OSError):
            self._path.unlink()
