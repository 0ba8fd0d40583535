"""Limits the traffic of the buffers and frozen parameters that training changes."""

from __future__ import annotations

from collections.abc import Mapping

from hf_diloco.core.state_limits import smallest_within

_SMALL_GROUP_BYTES = 256 << 10  # This holds the statistics of ResNet-50 or the router biases of DeepSeek-V3.
_FREE_BYTES = 4 << 10  # This is less than the other messages of a sync interval take.
_SHARE_OF_UPLOADS = 0.1


class StateBudget:
    """Lets a group of tensors be sent once the learner has uploaded ten times their size since the last time.

    So a slow link, which carries fewer updates, also carries less state. The smallest tensors form a group of their
    own, so that an EMA copy does not delay them.
    """

    def __init__(self) -> None:
        self._num_spent_bytes = [0, 0]  # For each group, the uploads up to here have paid for earlier transfers.

    def choose(self, sizes: Mapping[str, int], num_uploaded_bytes: int) -> set[str]:
        """Return the tensors to send now, given their sizes in bytes and the size of all uploads so far."""
        small = set(smallest_within(sizes, _SMALL_GROUP_BYTES))
        chosen: set[str] = set()
        for index, group in enumerate((small, sizes.keys() - small)):
            num_bytes = sum(sizes[name] for name in group)
            num_earned_bytes = _SHARE_OF_UPLOADS * max(num_uploaded_bytes - self._num_spent_bytes[index], 0)
            if group and num_bytes <= max(num_earned_bytes, _FREE_BYTES):
                self._num_spent_bytes[index] = num_uploaded_bytes + num_bytes
                chosen |= group
        return chosen
