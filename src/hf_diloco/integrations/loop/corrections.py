"""Detects a loop that corrects its weights after each optimizer step, as textual inversion and pruning do."""

import torch
from torch import Tensor, nn

from hf_diloco.core.device_copies import Download

_PROBED_STEPS = (2, 3)  # the first step of a warm-up changes nothing
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}  # by size in bytes


class CorrectionProbe:
    """Compares the weights after two early optimizer steps with those at the next batch, without waiting for a GPU."""

    def __init__(self, model: nn.Module) -> None:
        self._parameters = [one for one in model.parameters() if one.requires_grad and type(one) is nn.Parameter]
        self._after_step: Tensor | None = None
        self._changes: list[Download] = []

    @property
    def has_found_corrections(self) -> bool:
        """Whether the script has changed its weights after both steps."""
        return sum(one.is_ready() and bool(one.result()) for one in self._changes) == len(_PROBED_STEPS)

    def after_step(self, number: int) -> None:
        """Record the weights with which the script continues after this process's step ``number``."""
        self._after_step = self._checksums() if number in _PROBED_STEPS and self._parameters else None

    def before_batch(self) -> None:
        """Compare the weights with the recorded ones. Call this before applying updates from the syncer."""
        if self._after_step is not None:
            self._changes.append(Download(self._checksums().ne(self._after_step).any()))
            self._after_step = None

    def _checksums(self) -> Tensor:
        # A tensor's version misses writes through `.data`, and a sum of floats would round small changes away.
        bits = [one.detach().view(_INTEGERS[one.element_size()]) for one in self._parameters]
        return torch.stack([one.sum(dtype=one.dtype).to(bits[0].device, torch.int64) for one in bits])
