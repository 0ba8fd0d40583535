"""Records about a run's training that its checkpoints store. The report reads them without importing PyTorch."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple


class Evaluation(NamedTuple):
    """One evaluation of the global model during training."""

    outer_step: int
    loss: float
    score: float  # selects the best evaluation; lower is better
    digests: tuple[str, ...] = ()  # of the fragments, if the model was saved at the end or at a stop


def lowest_loss(evaluations: Iterable[Evaluation]) -> Evaluation | None:
    """Return the evaluation with the lowest finite loss, if there is one."""
    return min((one for one in evaluations if math.isfinite(one.loss)), key=lambda one: one.loss, default=None)


class Workload(NamedTuple):
    """Totals over all merged updates, from which the number of tokens that a run plans to train is estimated."""

    first_step: int  # at which the run began
    num_steps: int = 0
    num_tokens: int = 0
    max_participants: int = 0  # in one merge
