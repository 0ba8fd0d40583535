"""Divides the auxiliary state after a learner's last step into parts that the syncer acknowledges."""

from collections.abc import Collection, Iterator, Mapping
from typing import Any, Literal, NamedTuple

from hf_diloco.core.auxiliary import large_names, oversized_names
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.state import LearnerState

_PART_BYTES = 16 << 20


class WithPayload(NamedTuple):
    """A message with bytes or named tensors. Even with an empty payload, the message arrives after earlier payloads."""

    message: ms.Message
    content: bytes | dict[str, Any] = b""


class LastUpload:
    """The upload of the learner's last snapshot. It begins again on each connection, which may be to a new syncer.

    Args:
        state: The learner's state.
        occasion: Whether the learner leaves early or has finished.
        changed: The model's tensors that have changed, even if the snapshot has no usable value for them.

    Attributes:
        num_attempts: The number of connections on which the upload has begun.
    """

    def __init__(
        self, state: LearnerState, occasion: Literal["leaving", "finished"], changed: Collection[str] = ()
    ) -> None:
        self.num_attempts = 0
        self._state = state
        self._occasion = occasion
        self._snapshot = state.outbox.last
        self._values: dict[str, Any] = self._snapshot.read() if self._snapshot else {}
        self._changed = changed
        sizes = {name: value.nbytes for name, value in self._values.items()}
        self._large = large_names(sizes)
        self._oversized = oversized_names(sizes)
        groups = sizes.keys() - self._large, self._large - self._oversized, self._oversized
        self._parts = [part for group in groups for part in split_into_parts(group, sizes)]
        self._connection = 0
        self._num_sent = 0
        self._num_earlier_receipts = 0

    @property
    def is_large(self) -> bool:
        """Whether the upload has tensors of which the run may have no recent values."""
        return bool(self._large)

    @property
    def is_complete(self) -> bool:
        """Whether the syncer has all parts, or a reset has made them worthless."""
        return self._snapshot is None or self._snapshot.is_void or self._num_received >= len(self._parts)

    @property
    def _num_received(self) -> int:
        link = self._state.link
        if link.num_connections != self._connection:
            return 0
        return link.num_receipts - self._num_earlier_receipts

    def next_parts(self, max_in_flight: int | None = None) -> Iterator[ms.Message | WithPayload]:
        """Yield the parts to send now. The link keeps a copy of each, so ``max_in_flight`` can limit their number."""
        link = self._state.link
        if not link.is_up or self._snapshot is None:
            return
        if link.num_connections != self._connection:
            self.num_attempts += 1
            self._connection = link.num_connections
            self._num_sent = 0
            self._num_earlier_receipts = link.num_receipts
            if self._changed:
                yield ms.AuxiliaryChanged(names=tuple(sorted(self._changed)))
        if self._snapshot.is_void:
            return
        end = None if max_in_flight is None else self._num_received + max_in_flight
        for part in self._parts[self._num_sent : end]:
            message = ms.AuxiliaryUpdate(
                occasion=self._occasion,
                global_step=self._snapshot.global_step,
                unmerged_step=0 if self._snapshot.is_merged(self._state.fragments) else self._snapshot.at_step,
                is_large=part[0] in self._large,
                is_oversized=part[0] in self._oversized,
            )
            yield WithPayload(message, {name: self._values[name] for name in part})
            self._num_sent += 1

    def __str__(self) -> str:
        sizes = [sum(self._values[name].nbytes for name in part) for part in self._parts]
        return f"{sum(sizes[: self._num_received]) / 1e6:,.1f} of {sum(sizes) / 1e6:,.1f} MB"


def amendment_parts(values: Mapping[str, Any]) -> Iterator[tuple[ms.AuxiliaryUpdate, dict[str, Any]]]:
    """Yield the messages and the tensors that upload a script's changes to the final model's state."""
    sizes = {name: value.nbytes for name, value in values.items()}
    oversized = oversized_names(sizes)
    for part in (*split_into_parts(sizes.keys() - oversized, sizes), *split_into_parts(oversized, sizes)):
        message = ms.AuxiliaryUpdate(occasion="finished", is_oversized=part[0] in oversized)
        yield message, {name: values[name] for name in part}


def split_into_parts(names: Collection[str], sizes: Mapping[str, int]) -> Iterator[list[str]]:
    """Group the names of tensors, whose ``sizes`` are in bytes, so that each group makes a message of modest size."""
    part: list[str] = []
    num_bytes = 0
    for name in sorted(names):
        if part and num_bytes + sizes[name] > _PART_BYTES:
            yield part
            part, num_bytes = [], 0
        part.append(name)
        num_bytes += sizes[name]
    if part:
        yield part
