"""Holds a learner's auxiliary state back until the steps that shaped it are merged, and drops it if they are reset.

The values after the last step cannot wait, because the syncer saves the model right after merging that step. They are
sent at once, and :mod:`hf_diloco.protocol.syncer.auxiliary.acceptance` decides on them.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from hf_diloco.protocol.learner.local_fragment import LocalFragment

# A step is merged in all fragments after a little more than one interval, by which time the next snapshot is due.
_MAX_HELD_SNAPSHOTS = 2


@dataclass(eq=False)
class AuxiliarySnapshot:
    """The changed tensors after one step."""

    at_step: int  # The process had taken this many inner steps.
    global_step: int
    read: Callable[[], dict[str, Any]]
    is_void: bool = False  # A reset has discarded some of the steps that shaped it.

    def is_merged(self, fragments: Sequence[LocalFragment]) -> bool:
        """Return whether every fragment has merged an update from this step or a later one."""
        return all(fragment.merged_until >= self.at_step for fragment in fragments)


class AuxiliaryOutbox:
    """The snapshots of one learner process that are not sent yet."""

    def __init__(self) -> None:
        self.last: AuxiliarySnapshot | None = None
        self._held: list[AuxiliarySnapshot] = []

    @property
    def has_room(self) -> bool:
        """Whether to take another snapshot."""
        return len(self._held) < _MAX_HELD_SNAPSHOTS

    def hold(self, snapshot: AuxiliarySnapshot, *, is_last: bool) -> None:
        """Keep a snapshot. The one after the last step replaces all others."""
        if is_last:
            self.last = snapshot
            self._held.clear()
        elif not snapshot.is_void:
            self._held.append(snapshot)

    def take_merged(self, fragments: Sequence[LocalFragment]) -> list[AuxiliarySnapshot]:
        """Remove and return the snapshots that may now be sent."""
        merged = [snapshot for snapshot in self._held if snapshot.is_merged(fragments)]
        del self._held[: len(merged)]
        return merged

    def discard(self) -> None:
        """Drop all snapshots, because the syncer has ordered a reset."""
        self._held.clear()
        if self.last is not None:
            self.last.is_void = True
