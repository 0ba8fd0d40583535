"""Detect optimizers that undo merges by overwriting the weights with their own copy."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from hf_diloco.core.device_copies import Download
from hf_diloco.core.fragments import Fragment
from hf_diloco.model.zero import is_zero

LEAST_SYNC_EVERY = 4  # the smallest H at which this is detectable
_MAX_SAMPLE, _MIN_SAMPLE = 512, 64  # values sampled per tensor; smaller samples are too noisy
_IN_A_ROW = 5


class Undone:
    """Detects optimizers that revert merged updates, by comparing small samples of the weights without blocking.

    The weights are sampled before a merge, after it, and after the next optimizer step. The merge is considered
    reverted if that step cancels more than half of the change, which is unlikely in normal training.
    """

    def __init__(self, trainable: Mapping[str, Tensor]) -> None:
        self._trainable = trainable
        self._values: Tensor | None = None  # the sample; None while no merge is being checked
        self._before = self._after = torch.empty(0)
        self._num_undone = 0  # consecutive merges that were undone

    def before_merge(self, fragment: Fragment) -> None:
        """Sample the weights of a fragment before it is updated. At most one fragment is sampled per step."""
        if self._values is None:
            largest = max(fragment.slices, key=lambda piece: piece.num_parameters)
            self._values = _sample(self._trainable[largest.name])
            if self._values is not None:
                self._before = self._values.to(torch.float32, copy=True)

    def after_merges(self) -> None:
        """Sample the same weights again after all merges of this step have been applied."""
        if self._values is not None:
            self._after = self._values.to(torch.float32, copy=True)

    def after_step(self) -> Download | None:
        """Asynchronously measure how much of the last merge remains after the optimizer step, if there was a merge."""
        if self._values is None:
            return None
        merged = self._after - self._before
        left = (self._values.float() - self._before) * (merged != 0)
        self._values = None
        return Download(torch.stack([merged.norm(), left.norm()]))

    def judge(self, seen: Download) -> bool:
        """Wait for the measurement and return whether several consecutive merges were reverted by the optimizer."""
        merged, left = seen.result().tolist()
        self._num_undone = self._num_undone + 1 if left < merged / 2 else 0
        return self._num_undone >= _IN_A_ROW


def _sample(tensor: Tensor) -> Tensor | None:
    """Return a strided sample of the local tensor, or None if the tensor is too small or cannot be accessed."""
    if is_zero(tensor):  # DeepSpeed's copies are known and updated
        return None
    held = (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach()
    if not held.is_contiguous() or held.numel() < _MIN_SAMPLE:
        return None
    return held.view(-1)[:: -(-held.numel() // _MAX_SAMPLE)]
