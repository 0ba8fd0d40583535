"""Size limits for a model's changing state: the buffers and frozen parameters that change without gradients."""

from __future__ import annotations

from collections.abc import Mapping

MAX_FOLLOWED_BYTES = 64 << 20  # A learner sends this much during training, and the rest when it finishes or leaves.
MAX_RETURNED_BYTES = 1 << 30  # Learners receive this much of the final model's state, and keep the rest of their own.
MAX_TAPED_BYTES = 1 << 20  # The tape records this much of the state that a learner starts from, for a replay.


def smallest_within(sizes: Mapping[str, int], max_bytes: int) -> list[str]:
    """Return the names of as many tensors as fit into ``max_bytes``, given the size of each in bytes."""
    names = []
    for name in sorted(sizes, key=lambda name: (sizes[name], name)):
        max_bytes -= sizes[name]
        if max_bytes < 0:
            break
        names.append(name)
    return names
