"""Keeps track of a fragment's recent parameter differences, from which a learner that is behind catches up."""

import itertools
import math
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from hf_diloco.algorithm.codec import encoded_size
from hf_diloco.core.memory import new_buffer
from hf_diloco.protocol.messages import Version

Reader = Callable[[], Tensor | None]  # returns None if the difference was deleted
_MAX_SHARE = 0.75  # of the fragment in fp32


@dataclass
class _Difference:
    base: Version  # the version that it is added to
    num_bytes: int
    wire_format: str
    in_memory: Tensor | None
    read: Reader | None = None

    def load(self) -> Tensor | None:
        return self.read() if self.in_memory is None and self.read is not None else self.in_memory


class RecentDifferences:
    """The encoded differences that lead to a fragment's current version, oldest first.

    Only the newest one can be in memory, and the others are read from the journal. Together they stay well below the
    size of the fragment in fp32, which is in memory and can be sent without blocking the syncer on its disk.
    """

    def __init__(self, num_parameters: int) -> None:
        self._max_bytes = _MAX_SHARE * encoded_size(num_parameters, "fp32")
        self._chain: deque[_Difference] = deque()

    def add(self, base: Version, difference: Tensor, wire_format: str) -> None:
        """Append the difference from ``base`` to the new current version. It is empty if only the version changed."""
        self.evict()
        self._chain.append(_Difference(base, difference.numel(), wire_format, difference))
        while len(self._chain) > 1 and sum(one.num_bytes for one in self._chain) > self._max_bytes:
            self._chain.popleft()

    def stored(self, read: Reader) -> None:
        """Record how to read the newest difference once it has left memory."""
        if self._chain:
            self._chain[-1].read = read

    def evict(self) -> None:
        """Free the memory of the newest difference."""
        if self._chain and self._chain[-1].num_bytes:
            self._chain[-1].in_memory = None

    def clear(self) -> None:
        self._chain.clear()

    def newest(self) -> Tensor | None:
        return self._chain[-1].load() if self._chain else None

    def _after(self, base: Version | None) -> list[_Difference]:
        return list(itertools.dropwhile(lambda one: one.base != base, self._chain))

    def formats_since(self, base: Version | None) -> list[str]:
        """Return the wire format of each difference in the result of :meth:`since`."""
        return [one.wire_format for one in self._after(base) if one.num_bytes]

    def num_bytes_since(self, base: Version | None) -> float:
        """Return the size of the result of :meth:`since`, or infinity if ``base`` is too old."""
        needed = self._after(base)
        return sum(one.num_bytes for one in needed) if needed else math.inf

    def since(self, base: Version | None) -> Tensor | None:
        """Return the differences from ``base`` to the current version, concatenated, or ``None`` if any is gone."""
        needed = self._after(base)
        if not needed:
            return None
        if len(needed) == 1:
            return self.newest()
        sizes = [one.num_bytes for one in needed]
        payload = new_buffer(sum(sizes), torch.uint8)
        for one, part in zip(needed, torch.split(payload, sizes), strict=True):
            if (difference := one.load()) is None:
                return None
            part.copy_(difference)
        return payload
