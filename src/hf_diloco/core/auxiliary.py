"""Defines auxiliary state, and the limits on its size.

Auxiliary state is what a new process needs besides the trainable parameters: the persistent buffers, the frozen
parameters and the summary of the inner optimizer. Training may change it, but not through a gradient. A checkpoint
stores it in the files `constants` and `changed`.
"""

from collections.abc import Mapping

# The summary travels and is stored like a tensor of the model. The name of such a tensor never begins with a dot.
OPTIMIZER_SUMMARY = ".optimizer_summary"

MAX_SMALL_BYTES = 256 << 10  # This holds the statistics of ResNet-50 or the router biases of DeepSeek-V3.
MAX_FOLLOWED_BYTES = 64 << 20  # A learner sends this much during training, and the rest when it finishes or leaves.
MAX_RETURNED_BYTES = 1 << 30  # Learners receive this much of the final model's state, and keep the rest of their own.
MAX_TAPED_BYTES = 1 << 20  # The tape records this much of the model's state that a learner loads, for a replay.


def smallest_within(sizes: Mapping[str, int], max_bytes: int) -> list[str]:
    """Return the names of as many tensors as fit into ``max_bytes``, given the size of each in bytes."""
    names = []
    for name in sorted(sizes, key=lambda name: (sizes[name], name)):
        max_bytes -= sizes[name]
        if max_bytes < 0:
            break
        names.append(name)
    return names


def oversized_names(sizes: Mapping[str, int]) -> set[str]:
    """Return the changed tensors of the model that are not sent during training."""
    return _beyond(sizes, MAX_FOLLOWED_BYTES)


def large_names(sizes: Mapping[str, int]) -> set[str]:
    """Return the changed tensors of the model that are sent rarely or, if they are oversized, only at the end."""
    return _beyond(sizes, min(MAX_SMALL_BYTES, MAX_FOLLOWED_BYTES))


def _beyond(sizes: Mapping[str, int], max_bytes: int) -> set[str]:
    of_model = {name: size for name, size in sizes.items() if name != OPTIMIZER_SUMMARY}
    return of_model.keys() - smallest_within(of_model, max_bytes)
