"""Does the next step keep what was merged? An optimizer that writes copies of the weights back undoes it."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor

from hf_diloco.core.device_copies import Download
from hf_diloco.core.fragments import Fragment
from hf_diloco.model.zero import is_zero

LEAST_SYNC_EVERY = 4  # H from which on it can be told
_MOST_VALUES, _FEWEST_VALUES = 512, 64  # of a tensor that are looked at; with too few, chance would have a say
_IN_A_ROW = 5


class Undone:
    """Compares some values before a merge, after it, and after the next step.

    A merge counts as undone if the step took the values back to within half the way from where they had been. A step
    that starts from the merged values would have to be the very opposite of the merge to do that.

    Nothing waits for a GPU: what was seen is judged when it has arrived.
    """

    def __init__(self, trainable: Mapping[str, Tensor]) -> None:
        self._trainable = trainable
        self._values: Tensor | None = None  # those that are looked at; None while no merge is
        self._before = self._after = torch.empty(0)
        self._num_undone = 0  # in a row

    def before_merge(self, fragment: Fragment) -> None:
        """Part of the model is about to change; of several parts at one boundary the first is looked at."""
        if self._values is None:
            largest = max(fragment.slices, key=lambda piece: piece.num_parameters)
            self._values = _some_of(self._trainable[largest.name])
            if self._values is not None:
                self._before = self._values.to(torch.float32, copy=True)

    def after_merges(self) -> None:
        """All that was due at this boundary is in the model."""
        if self._values is not None:
            self._after = self._values.to(torch.float32, copy=True)

    def after_step(self) -> Download | None:
        """The optimizer has made a step since: what it has done, for :meth:`judge`; None if nothing had been merged."""
        if self._values is None:
            return None
        merged = self._after - self._before
        left = (self._values.float() - self._before) * (merged != 0)
        self._values = None
        return Download(torch.stack([merged.norm(), left.norm()]))

    def judge(self, seen: Download) -> bool:
        """Whether this optimizer undoes what is merged; waits for what was seen, and may be called by any thread."""
        merged, left = seen.result().tolist()
        self._num_undone = self._num_undone + 1 if left < merged / 2 else 0
        return self._num_undone >= _IN_A_ROW


def _some_of(tensor: Tensor) -> Tensor | None:
    """A view of some of the values that this process holds; None if they are too few, or out of reach."""
    if is_zero(tensor):  # DeepSpeed has copies, and they are written
        return None
    held = (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach()
    if not held.is_contiguous() or held.numel() < _FEWEST_VALUES:
        return None
    return held.view(-1)[:: -(-held.numel() // _MOST_VALUES)]
