"""Measures how large a script intends its steps to be, so that the syncer does not mistake a change for a fault."""

import math
from collections.abc import Iterable
from typing import Any

from hf_diloco.learner.model.stored import Stored
from hf_diloco.learner.optimizer.joint import members_of
from hf_diloco.learner.optimizer.step_scaling import initial_rate, is_readable

# This stands for a rate of 0, because the syncer divides by it.
_MIN_RATE = 1e-12


class MeanRate:
    """The root mean square of the learning rates of all synchronized values, of which a frozen one has a rate of 0.

    The norm of an Adam step is roughly proportional to it. Its unit is the rate that the optimizer was created with.
    """

    def __init__(self, parameters: Iterable[Stored], optimizer: Any) -> None:
        self._sizes = [(one.tensor, math.prod(one.shape)) for one in parameters]
        self._num_values = sum(size for _, size in self._sizes)
        self._optimizers = [one for one in members_of(optimizer) if hasattr(one, "param_groups")]

    def read(self) -> float:
        """Return the present value, which is above 0."""
        rates = self._rates_by_id()
        largest = max(rates.values(), default=1.0)  # for an optimizer that steps copies of the parameters
        total = sum(size * rates.get(id(tensor), largest) ** 2 for tensor, size in self._sizes if tensor.requires_grad)
        return max(math.sqrt(total / self._num_values), _MIN_RATE)

    def _rates_by_id(self) -> dict[int, float]:
        rates: dict[int, float] = {}
        for optimizer in self._optimizers:
            unit = initial_rate(optimizer)
            for group in optimizer.param_groups:
                if is_readable(group.get("lr")):
                    rates |= dict.fromkeys(map(id, group["params"]), float(group["lr"]) / unit)
        return rates
