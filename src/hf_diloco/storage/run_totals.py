"""Records about a run's training that its checkpoints store. The report reads them without importing PyTorch."""

from __future__ import annotations

from typing import NamedTuple


class Evaluation(NamedTuple):
    """One evaluation of the global model during training."""

    outer_step: int
    loss: float
    score: float  # selects the best evaluation; lower is better


class Workload(NamedTuple):
    """Totals over all merged updates, from which the number of tokens that a run plans to train is estimated."""

    first_step: int  # at which the run began
    num_steps: int = 0
    num_tokens: int = 0
    max_participants: int = 0  # in one merge
