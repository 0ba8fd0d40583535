"""Detect optimizers that undo merges by overwriting the weights with their own copy."""

from collections.abc import Mapping

import torch
from torch import Tensor

from hf_diloco.core.device_copies import Download
from hf_diloco.core.fragments import Fragment
from hf_diloco.learner.model.stored import local_shard
from hf_diloco.learner.model.zero import is_zero

LEAST_SYNC_EVERY = 4  # the smallest H at which this is detectable
_MAX_SAMPLE, _MIN_SAMPLE = 512, 64  # values sampled per tensor; smaller samples are too noisy
_IN_A_ROW = 5


class OverwriteCheck:
    """Detects optimizers that revert merged updates, by comparing small samples of the weights without blocking.

    The weights are sampled before a merge, after it, and after the next two optimizer steps. The merge is considered
    reverted if the first step cancels more than half of the change, and the second shows that an ordinary step is too
    small for that. An ordinary step does cancel a merge that sets a learner back by about one step, as a peer that is
    warming up does. Weights that are zero before or after the first step are left out, because a script's pruning mask
    also cancels merges.
    """

    def __init__(self, trainable: Mapping[str, Tensor]) -> None:
        self._trainable = trainable
        self._values: Tensor | None = None  # the sample; None while no merge is being checked
        self._before = self._after = self._is_merged = torch.empty(0)
        self._is_unmasked: Tensor | bool = True
        self._norms: list[Tensor] = []  # of the merge and of what the first step left of it, once that step is taken
        self._num_reverted = 0  # consecutive merges that were reverted

    def before_merge(self, fragment: Fragment) -> None:
        """Sample the weights of a fragment before it is updated. One fragment is sampled at a time."""
        if self._values is None:
            largest = max(fragment.slices, key=lambda piece: piece.num_parameters)
            self._values = _sample(self._trainable[largest.name])
            if self._values is not None:
                self._before = self._values.to(torch.float32, copy=True)

    def after_merges(self) -> None:
        """Sample the same weights again after all merges of this step have been applied."""
        if self._values is not None:
            self._after = self._values.to(torch.float32, copy=True)

    def before_step(self) -> None:
        """Find the sampled weights that the script has set to zero since the merge."""
        if self._values is not None and not self._norms:
            self._is_unmasked = self._values != 0

    def after_step(self) -> Download | None:
        """Asynchronously measure a merge, what remained of it, and an ordinary step. Return them two steps after it."""
        if self._values is None:
            return None
        if not self._norms:
            merged = self._after - self._before
            self._is_merged = (merged != 0) & (self._values != 0) & self._is_unmasked
            left = self._values.float() - self._before
            self._norms = [(merged * self._is_merged).norm(), (left * self._is_merged).norm()]
            self.after_merges()
            return None
        norms = [*self._norms, ((self._values.float() - self._after) * self._is_merged).norm()]
        self._values, self._norms, self._is_unmasked = None, [], True
        return Download(torch.stack(norms))

    def are_merges_reverted(self, seen: Download) -> bool:
        """Wait for the measurement and return whether several consecutive merges were reverted by the optimizer."""
        merged, left, step = seen.result().tolist()
        self._num_reverted = self._num_reverted + 1 if max(left, step) < merged / 2 else 0
        return self._num_reverted >= _IN_A_ROW


def _sample(tensor: Tensor) -> Tensor | None:
    """Return a strided sample of the local tensor, or None if the tensor is too small or cannot be accessed."""
    if is_zero(tensor):  # DeepSpeed's copies are known and updated
        return None
    held = local_shard(tensor).detach()
    if not held.is_contiguous() or held.numel() < _MIN_SAMPLE:
        return None
    return held.view(-1)[:: -(-held.numel() // _MAX_SAMPLE)]
