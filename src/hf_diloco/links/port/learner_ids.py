"""Assigns learner ids. Assignments are stored in the run directory and survive syncer restarts."""

import contextlib
import itertools
import os
import threading
from collections import Counter
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from hf_diloco.core.successor_ids import FIRST_SUCCESSOR_ID
from hf_diloco.errors import DiLoCoError

_LAUNCH = "launch"
# New ids start above the highest id that has this owner.
_LOST_SYNCER = "lost syncer"
_IDS_PER_RESTORE = 1000
_lock = threading.Lock()  # the listener is one process that serves each request in a thread


class EarlierId(NamedTuple):
    """An id that a learner remembers, and the name under which it received that id."""

    learner_id: int
    owner: str


class Partitions(NamedTuple):
    """The readers of a run with `shard_dataset`. Each reads the partition of its id modulo `num_partitions`."""

    num_partitions: int
    connected: Collection[int]
    silent: Collection[int] = ()  # These learners take no steps. A lost machine seems connected for a while.
    are_leased: bool = False

    def has_reader(self, partition: int) -> bool:
        """Return whether a learner is training on a partition, or is about to."""
        return any(who % self.num_partitions == partition for who in self.connected if who not in self.silent)

    def most_needed(self, assigned: Sequence[int]) -> int:
        """Return the partition with the fewest readers, given all ids in the order of their latest requests.

        Among equals, the one that was requested longest ago is chosen, because the others' learners may be starting.
        """
        size = self.num_partitions
        num_connected = Counter(learner_id % size for learner_id in self.connected)
        num_silent = Counter(learner_id % size for learner_id in self.connected if learner_id in self.silent)
        turns = {learner_id % size: turn for turn, learner_id in enumerate(assigned)}
        return min(range(size), key=lambda one: (num_connected[one], -num_silent[one], turns.get(one, -1)))


class LearnerIds:
    """Assigns ids to learners and stores the assignments in the run directory `run_dir`."""

    def __init__(self, run_dir: Path) -> None:
        self._path = run_dir / "learner_ids.json"

    def reserve(self, num_learners: int, replaceable: Collection[int] = ()) -> list[int]:
        """Choose the ids of the learners that `hf-diloco launch` starts. Call this before the syncer starts.

        The ids of the previous launch are used first, because the learners' checkpoints are stored under them. Those of
        joined learners are skipped, unless they are `replaceable`.
        """
        with _lock:
            owners = self._read()
            joined = {learner_id: owner for learner_id, owner in owners.items() if owner != _LAUNCH}
            previous = sorted(owners.keys() - joined.keys())
            taken = {*previous, *joined.keys() - set(replaceable)}
            unused = (number for number in itertools.count() if number not in taken)
            learner_ids = sorted(itertools.islice(itertools.chain(previous, unused), num_learners))
            self._write(joined | dict.fromkeys(learner_ids, _LAUNCH))
            return learner_ids

    def skip_lost_ids(self, num_restores: int) -> None:
        """Start new ids at 1000 after a run's first restore from its mirror, at 2000 after the second, and so on.

        The mirror lacks the ids that were assigned after its last upload. Their learners may reconnect at any time.
        """
        with _lock:
            self._write(self._read() | {num_restores * _IDS_PER_RESTORE - 1: _LOST_SYNCER})

    def assign(
        self,
        owner: str,
        seen: Collection[int],
        wanted: int | None = None,
        earlier: EarlierId | None = None,
        partitions: Partitions | None = None,
    ) -> int:
        """Return the learner id assigned to `owner`, assigning the lowest unused id if it has none.

        Args:
            owner: A name that is unique to the learner and stable across its restarts.
            seen: The ids of all learners that have connected to the syncer so far, which are not assigned again.
            wanted: An id requested by the user. It is assigned to `owner` even if it already has another owner.
            earlier: The id that the learner had before. It keeps that id, unless another learner has taken it over.
            partitions: If the script calls `shard_dataset`, a new id belongs to a partition that lacks a reader.

        Raises:
            DiLoCoError: The assignments cannot be read or written.
        """
        with _lock:
            owners = self._read()
            if wanted is None:
                wanted = _former_id(owners, owner, earlier)
            if wanted is None:
                wanted = _new_id(owners, seen, partitions)
            # The file lists the latest request last. A full disk must not prevent a restart.
            if owners.pop(wanted, None) != owner:
                self._write(owners | {wanted: owner})
            elif partitions is not None:
                with contextlib.suppress(DiLoCoError):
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


def _former_id(owners: dict[int, str], owner: str, earlier: EarlierId | None) -> int | None:
    for learner_id, name in owners.items():
        if name == owner:
            return learner_id
    if earlier is not None and owners.get(earlier.learner_id) in (None, earlier.owner):
        return earlier.learner_id
    return None


def _new_id(owners: dict[int, str], seen: Collection[int], partitions: Partitions | None) -> int:
    first = max((learner_id for learner_id, name in owners.items() if name == _LOST_SYNCER), default=0)

    def lowest_unused(start: int, partition: int = 0, num_partitions: int = 1) -> int:
        numbers = itertools.count(start + (partition - start) % num_partitions, num_partitions)
        return next(number for number in numbers if number not in owners and number not in seen)

    if partitions is None:
        return lowest_unused(first)
    requested = [learner_id for learner_id, name in owners.items() if name != _LOST_SYNCER]
    partition = partitions.most_needed([*seen, *requested])
    learner_id = lowest_unused(first, partition, partitions.num_partitions)
    if learner_id == partition or partitions.has_reader(partition) or not partitions.are_leased:
        return learner_id
    return lowest_unused(FIRST_SUCCESSOR_ID + first, partition, partitions.num_partitions)
