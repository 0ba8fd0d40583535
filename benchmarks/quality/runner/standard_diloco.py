"""Standard DiLoCo (arXiv 2311.08105) as a plain loop, for the comparison of algorithms."""

import torch
from workloads.learner import Learner

from hf_diloco.core.settings import SyncerConfig


def train_synchronously(learners: list[Learner], config: SyncerConfig) -> None:
    """Stop all learners every ``sync_every`` steps and at the end, and apply their mean change with Nesterov momentum.

    Nothing is delayed or rounded. Afterwards, every learner holds the global model.
    """
    shared = {name: weight.detach().clone() for name, weight in learners[0].weights.items()}
    outer = torch.optim.SGD(shared.values(), config.outer_lr, config.outer_momentum, nesterov=config.outer_momentum > 0)
    for first_step in range(0, config.total_steps, config.sync_every):
        for learner in learners:
            for step in range(first_step, min(first_step + config.sync_every, config.total_steps)):
                learner.begin_step(step)
                learner.end_step()
        for name, value in shared.items():
            value.grad = value - torch.stack([learner.weights[name].data for learner in learners]).mean(0)
        outer.step()
        for learner in learners:
            for name, value in shared.items():
                learner.weights[name].data.copy_(value)
