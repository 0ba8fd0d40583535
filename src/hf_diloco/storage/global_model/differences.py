"""Keeps track of a fragment's recent parameter differences, from which a learner that is behind catches up."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from hf_diloco.algorithm.codec import encoded_size
from hf_diloco.core.memory import new_buffer
from hf_diloco.protocol.messages import Version

Reader = Callable[[], Tensor | None]  # returns None if the difference was deleted


@dataclass
class _Difference:
    base: Version  # the version that it is added to
    num_bytes: int
    in_memory: Tensor | None
    read: Reader | None = None

    def load(self) -> Tensor | None:
        return self.read() if self.in_memory is None and self.read is not None else self.in_memory


class RecentDifferences:
    """The encoded differences that lead to a fragment's current version, oldest first.

    Only the newest one can be in memory, and the others are read from the journal. Together they are never larger than
    the fragment in fp32, because sending the fragment itself would then be cheaper.
    """

    def __init__(self, num_parameters: int) -> None:
        self._max_bytes = encoded_size(num_parameters, "fp32")
        self._chain: deque[_Difference] = deque()

    def add(self, base: Version, difference: Tensor) -> None:
        """Append the difference from ``base`` to the new current version. It is empty if only the version changed."""
        self.evict()
        self._chain.append(_Difference(base, difference.numel(), difference))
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

    @property
    def memory_bytes(self) -> int:
        return sum(one.num_bytes for one in self._chain if one.in_memory is not None)

    def newest(self) -> Tensor | None:
        return self._chain[-1].load() if self._chain else None

    def since(self, base: Version | None) -> Tensor | None:
        """Return the differences from ``base`` to the current version, concatenated, or ``None`` if any is gone."""
        bases = [one.base for one in self._chain]
        if base is None or base not in bases:
            return None
        needed = list(self._chain)[bases.index(base) :]
        if len(needed) == 1:
            return self.newest()
        sizes = [one.num_bytes for one in needed]
        payload = new_buffer(sum(sizes), torch.uint8)
        for one, part in zip(needed, torch.split(payload, sizes), strict=True):
            if (difference := one.load()) is None:
                return None
            part.copy_(difference)
        return payload
