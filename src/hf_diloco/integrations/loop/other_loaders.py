"""Finds a second training dataloader, whose batches would be the same on all learners.

The syncer divides only one dataloader. Each learner shuffles the others with a seed of its own. Without a shuffle,
the learners would repeat each other's examples and miss the rest, and pairs of ``zip(first, second)`` would come apart.
"""

import weakref
from typing import Any

from hf_diloco.integrations.loop.loaders import has_fixed_order

_MIN_UPDATES = 3  # in a row. A script may take a held-out batch from an open iterator now and then.


class OtherLoaders:
    """Counts the updates that follow a batch of a dataloader with a fixed order.

    Args:
        reading: The prepared dataloaders that the script is iterating over, kept up to date by the caller.

    Attributes:
        trains_in_fixed_order: Whether the loop has trained on such a dataloader.
    """

    def __init__(self, reading: list[Any]) -> None:
        self.trains_in_fixed_order = False
        self._reading = reading
        self._fetched: weakref.WeakSet[Any] = weakref.WeakSet()  # since the last update
        self._num_updates = 0

    def after_fetch(self, loader: Any) -> None:
        """Record a batch that the script has fetched in training mode, with gradients enabled."""
        if has_fixed_order(loader):
            self._fetched.add(loader)

    def before_update(self, training_loader: Any) -> None:
        """Record an optimizer step. A pass that has ended before it was an evaluation."""
        has_other = any(loader in self._fetched for loader in self._reading if loader is not training_loader)
        self._fetched.clear()
        self._num_updates = self._num_updates + 1 if has_other else 0
        self.trains_in_fixed_order |= self._num_updates == _MIN_UPDATES
