"""Reads the training loss without forcing a device synchronization."""

import math

from torch import Tensor
from torch.distributed.tensor import DTensor

from hf_diloco.core.device_copies import Download
from hf_diloco.core.scalars import plain


class LateLoss:
    """Copies the loss to the CPU asynchronously, so the value may lag by a step or two when training on a GPU."""

    def __init__(self) -> None:
        self._value: float | None = None
        self._downloads: list[Download] = []

    def put(self, loss: object) -> None:
        """Record a loss. Tensors are averaged, and values that are neither tensors nor numbers are ignored."""
        if isinstance(loss, Tensor):
            local = loss.to_local().detach() if isinstance(loss, DTensor) else loss.detach()
            self.get()
            self._downloads.append(Download(local.float().mean()))
        elif isinstance(number := plain(loss), int | float) and math.isfinite(number):
            self._downloads.clear()
            self._value = float(number)

    def get(self, *, wait: bool = False) -> float | None:
        """Return the latest finite loss that has been copied to the host, or None."""
        while self._downloads and (wait or self._downloads[0].is_ready()):
            loss = float(self._downloads.pop(0).result())
            self._value = loss if math.isfinite(loss) else self._value
        return self._value
