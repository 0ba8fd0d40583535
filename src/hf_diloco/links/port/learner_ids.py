"""Assigns learner ids to `hf-diloco join`. Assignments are stored in the run directory and survive syncer restarts."""

from __future__ import annotations

import itertools
import os
import threading
from collections.abc import Collection, Iterable
from pathlib import Path

import msgspec

from hf_diloco.errors import DiLoCoError

_LAUNCH = "launch"
_lock = threading.Lock()  # the listener is one process that serves each request in a thread


class LearnerIds:
    """Assigns ids to learners and stores the assignments in the run directory `run_dir`."""

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / "learner_ids.json"

    def reserve(self, learner_ids: Iterable[int]) -> None:
        """Reserve ids for the learners started by `hf-diloco launch`. Call this before the syncer starts."""
        with _lock:
            joined = {learner_id: owner for learner_id, owner in self._read().items() if owner != _LAUNCH}
            self._write(joined | dict.fromkeys(learner_ids, _LAUNCH))

    def assign(self, owner: str, seen: Collection[int], wanted: int | None = None) -> int:
        """Return the learner id assigned to `owner`, assigning the lowest unused id if it has none.

        Args:
            owner: A name that is unique to the learner and stable across its restarts.
            seen: The ids of all learners that have connected to the syncer so far, which are not assigned again.
            wanted: An id requested by the user. It is assigned to `owner` even if it already has another owner.

        Raises:
            DiLoCoError: The assignments cannot be read or written.
        """
        with _lock:
            owners = self._read()
            if wanted is None:
                own = (learner_id for learner_id, name in owners.items() if name == owner)
                unused = (number for number in itertools.count() if number not in owners and number not in seen)
                wanted = next(itertools.chain(own, unused))
            if owners.get(wanted) != owner:
                self._write(owners | {wanted: owner})
            return wanted

    def _read(self) -> dict[int, str]:
        try:
            return msgspec.json.decode(self._path.read_bytes(), type=dict[int, str])
        except FileNotFoundError:
            return {}
        except (OSError, msgspec.DecodeError) as error:
            raise DiLoCoError(f"Cannot read {self._path}: {error}. Delete it to assign new learner ids.") from error

    def _write(self, owners: dict[int, str]) -> None:
        temporary = self._path.with_suffix(".tmp")
        try:
            with temporary.open("wb") as file:
                file.write(msgspec.json.encode(owners))
                file.flush()
                os.fsync(file.fileno())
            temporary.replace(self._path)
        except OSError as error:
            raise DiLoCoError(f"Cannot write {self._path}: {error}") from error
