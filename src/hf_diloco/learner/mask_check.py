"""Stops a learner whose update the syncer has rejected because the script has pruned the weights in place.

Such an update is as large as the pruned weights. A reset would undo the mask, or be repeated if the script keeps
applying it. A merge would treat the mask as a gradient, and so overshoot it and spread it to the other weights.
"""

import torch
from torch import Tensor

from hf_diloco.core.fragments import Fragment
from hf_diloco.errors import UnsupportedError
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.discard_reason import DiscardReason

_NUM_SAMPLES = 4096
_SMALL_PART = 0.25  # of a weight. Training moves it by less, also away from zero after a mask.
_MIN_MASKED_SHARE = 0.5  # of an update's squared norm. Noise of any size has at most about 0.2.
_MIN_KEPT_SHARE = 0.05  # of a tensor's squared norm
_MIN_MASKED_VALUES = 32  # of a tensor, because a few may reach zero by chance


class MaskCheck:
    """Remembers which updates consist mostly of a mask. Only the exchange's background thread uses it."""

    def __init__(self) -> None:
        self._masked_rounds: dict[int, ms.RoundId] = {}  # the latest, by fragment

    def record(self, round_id: ms.RoundId, fragment: Fragment, anchor: Tensor, live: Tensor) -> None:
        """Examine a sample of the update from ``anchor`` to ``live``."""
        before, after = _sample(anchor), _sample(live)
        squares = (after - before).square()
        is_masked = after.abs() < _SMALL_PART * before.abs()
        if squares[is_masked].sum() > _MIN_MASKED_SHARE * squares.sum():
            sizes = [piece.num_parameters for piece in fragment.slices]
            if any(map(_is_pruned, torch.split(anchor, sizes), torch.split(live, sizes), strict=True)):
                self._masked_rounds[fragment.index] = round_id

    def check(self, refusal: ms.UpdateRefused) -> None:
        """Raise ``UnsupportedError`` if the syncer has taken a mask for a fault."""
        is_mask = self._masked_rounds.get(refusal.fragment_index) == refusal.round
        if is_mask and refusal.discard_reason is DiscardReason.FAULT:
            raise UnsupportedError(
                "The script has set many trained weights to zero at once, as pruning does, and the syncer cannot merge "
                f"that: {refusal.reason}. The merged steps are kept. Prune at the last step, or prune before the "
                "training of a new run, which may start from this run's model."
            )


def _is_pruned(anchor: Tensor, live: Tensor) -> bool:
    """Return whether a tensor has lost some weights and kept others. One that collapses as a whole has a fault."""
    before, after = _sample(anchor), _sample(live)
    squares, limit = before.square(), _SMALL_PART * before.abs()
    masked, kept = squares[after.abs() < limit], squares[(after - before).abs() < limit]
    is_mostly_mask = masked.sum() > _MIN_MASKED_SHARE * (after - before).square().sum()
    return len(masked) >= _MIN_MASKED_VALUES and bool(is_mostly_mask and kept.sum() > _MIN_KEPT_SHARE * squares.sum())


def _sample(values: Tensor) -> Tensor:
    return values[:: len(values) // _NUM_SAMPLES | 1]  # An even stride would keep hitting the same columns.
