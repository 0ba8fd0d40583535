"""Measures how large a script intends its steps to be, so that the syncer does not mistake a change for a fault."""

import math
from collections.abc import Iterable, Iterator
from typing import Any

from torch import Tensor

from hf_diloco.learner.model.stored import Stored
from hf_diloco.learner.optimizer.joint import members_of
from hf_diloco.learner.optimizer.step_scaling import initial_rate, is_readable

# This stands for a rate of 0, because the syncer divides by it.
_MIN_RATE = 1e-12
# A scheduler that returns to its peak may exceed it by a rounding error.
_PEAK_TOLERANCE = 1.001


class MeanRate:
    """The root mean square of the learning rates of all synchronized values, of which a frozen one has a rate of 0.

    The norm of an Adam step is roughly proportional to it. Its unit is the rate that the optimizer was created with.

    A rate above the highest one that the optimizer had when the learner joined may be a fault of this machine. The
    result is then almost 0, so that it explains no large update.
    """

    def __init__(self, parameters: Iterable[Stored], optimizer: Any) -> None:
        self.follow(parameters)
        self._optimizers = [one for one in members_of(optimizer) if hasattr(one, "param_groups")]
        peaks = [rate for key in ("lr", "initial_lr", "max_lr") for _, rate in self._group_rates(key)]
        self._peak = max([1.0, *peaks])

    def follow(self, parameters: Iterable[Stored]) -> None:
        """Take the mean over these parameters from now on."""
        self._sizes = [(one.tensor, math.prod(one.shape)) for one in parameters]
        self._num_values = sum(size for _, size in self._sizes)

    def read(self) -> float:
        """Return the present value, which is above 0."""
        rates = {id(tensor): rate for tensors, rate in self._group_rates("lr") for tensor in tensors}
        largest = max(rates.values(), default=1.0)
        if largest > _PEAK_TOLERANCE * self._peak:
            return _MIN_RATE
        # An optimizer that steps copies of the parameters does not list them.
        total = sum(size * rates.get(id(tensor), largest) ** 2 for tensor, size in self._sizes if tensor.requires_grad)
        return max(math.sqrt(total / self._num_values), _MIN_RATE)

    def _group_rates(self, key: str) -> Iterator[tuple[list[Tensor], float]]:
        for optimizer in self._optimizers:
            unit = initial_rate(optimizer)
            for group in optimizer.param_groups:
                if is_readable(group.get(key)):
                    yield group["params"], float(group[key]) / unit
