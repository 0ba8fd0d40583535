"""Rewinds the global random number generators, so that an empty step draws the noise of the step that it repeats."""

import random
from typing import Any, NamedTuple, Self

import numpy as np
import torch


class RandomState(NamedTuple):
    """The states of the generators of Python, NumPy and PyTorch. Reading them does not wait for the device."""

    python: Any
    numpy: Any
    on_cpu: torch.Tensor
    device: torch.device
    on_device: torch.Tensor | None

    @classmethod
    def read(cls, device: torch.device) -> Self:
        """Return the present states."""
        on_device = None if device.type == "cpu" else torch.get_device_module(device).get_rng_state(device)
        return cls(random.getstate(), np.random.get_state(), torch.get_rng_state(), device, on_device)

    def restore(self) -> None:
        """Give the generators these states."""
        random.setstate(self.python)
        np.random.set_state(self.numpy)
        torch.set_rng_state(self.on_cpu)
        if self.on_device is not None:
            torch.get_device_module(self.device).set_rng_state(self.on_device, self.device)
