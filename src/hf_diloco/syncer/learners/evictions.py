"""The learner ids that are excluded from a run, stored as one text file each, which holds the reason.

``hf-diloco evict`` and the syncer both write these files, so an eviction needs no connection and survives a restart.
"""

import logging
import shlex
from pathlib import Path

from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.storage.files import write_whole

logger = logging.getLogger(__name__)

_READ_EVERY_SECONDS = 1.0
_MAX_REASON_LENGTH = 500


class Evictions:
    """Reads and writes the evictions of the run in ``run_path``. ``reasons`` maps learner ids to the reason."""

    def __init__(self, run_path: Path) -> None:
        self.reasons: dict[int, str] = {}
        self.run_path = run_path
        self._path = run_path / "evicted"
        self._unsaved: dict[int, str] = {}
        self._read_at = -float("inf")
        self.read()

    def read(self) -> None:
        """Update ``reasons`` from the files. It stays as it is if they cannot be read."""
        try:
            paths = [path for path in self._path.glob("*") if path.name.isdecimal()]
            texts = {int(path.name): path.read_text("utf-8", errors="replace") for path in paths}
        except OSError as error:
            logger.info("[syncer] %s cannot be read: %s", self._path, error)
            return
        self.reasons = {who: " ".join(text.split())[:_MAX_REASON_LENGTH] for who, text in texts.items()} | self._unsaved

    def poll(self, now: float) -> bool:
        """Call :meth:`read` if it is due, and return whether it was."""
        if now < self._read_at + _READ_EVERY_SECONDS:
            return False
        self._read_at = now
        self.read()
        return True

    def add(self, learner_id: int, reason: str) -> None:
        """Evict a learner. If ``OSError`` is raised, the eviction only lasts as long as this object."""
        self.reasons[learner_id] = self._unsaved[learner_id] = reason
        self._path.mkdir(exist_ok=True)
        write_whole(self._path / str(learner_id), f"{reason}\n")
        del self._unsaved[learner_id]

    def remove(self, learner_id: int) -> None:
        """Let an evicted learner join again."""
        (self._path / str(learner_id)).unlink(missing_ok=True)
        self.read()


def change_eviction(run_path: Path, learner_id: int, reason: str, *, undo: bool) -> None:
    """Evict a learner for the user, or let it join again. Raise ``DiLoCoError`` if that is not possible."""
    evictions = Evictions(run_path)
    if undo and learner_id not in evictions.reasons:
        raise ConfigError(f"Learner {learner_id} is not evicted. Evicted learners: {sorted(evictions.reasons)}.")
    try:
        if undo:
            evictions.remove(learner_id)
        else:
            evictions.add(learner_id, reason)
    except OSError as error:
        raise DiLoCoError(f"The run directory {run_path} cannot be written: {error}.") from error


def eviction_notice(learner_id: int, reason: str, run_path: Path = Path("RUN_DIR")) -> str:
    """Describe an eviction and how to undo it."""
    command = shlex.join(["hf-diloco", "evict", str(run_path), str(learner_id), "--undo"])
    return f"Learner {learner_id} is evicted: {reason}. To let it join again, run `{command}` on the syncer's machine."
