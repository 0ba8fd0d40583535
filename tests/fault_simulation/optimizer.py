"""The inner optimizer of a simulated learner, which only records the settings that each step would use."""

from typing import NamedTuple

import torch

from hf_diloco.algorithm.batch_scaling import MAX_SCALED_GROWTH


class Rates(NamedTuple):
    """The settings of one step."""

    learning_rate: float
    weight_decay: float
    position: float  # in the schedule, from 0 to 1
    run_key: str
    global_step: int
    batch_growth: float

    @property
    def peak(self) -> float:
        return self.learning_rate / shape(self.position) / self.growth_factor

    @property
    def growth_factor(self) -> float:
        """The factor that the growth of a recipe's batch should give the rate."""
        return min(self.batch_growth, MAX_SCALED_GROWTH) ** 0.5

    @property
    def decay_factor(self) -> float:
        """The factor that it should give the weight decay, which follows the nearest whole G or 1/G."""
        growth = min(self.batch_growth, MAX_SCALED_GROWTH)
        return round(growth) ** 0.5 if growth >= 1 else round(1 / growth) ** -0.5


def shape(position: float) -> float:
    """Return the factor of the schedule. It never reaches 0, so that each step shows its peak rate."""
    return 1 / (1 + position)


class AdamW(torch.optim.Optimizer):
    """Has the name by which a run recognizes an optimizer that it may scale."""

    def __init__(self, model: torch.nn.Module, lr: float, weight_decay: float) -> None:
        # With these betas, a learner that joins late needs no warm-up.
        super().__init__(model.parameters(), {"lr": lr, "weight_decay": weight_decay, "betas": (0.0, 0.0)})

    def step(self) -> tuple[float, float]:
        (group,) = self.param_groups
        return group["lr"], group["weight_decay"]
