"""A quadratic loss that the learners minimize beside their marks, so that a merge can make the model worse.

Each fragment ends with one block of weights. They are small, so they leave the norms and the rounding of the marks as
they are. The loss falls from 2 to 1. Adding progress that the model has already made raises it again.
"""

import statistics
from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

NUM_WEIGHTS = 128
_SCALE = 0.01
_TARGET = _SCALE * np.random.default_rng(0).choice([-1.0, 1.0], NUM_WEIGHTS)
_RATES = np.geomspace(0.02, 0.1, NUM_WEIGHTS)  # the share of its error that a weight loses in one step


def descend(fragment: NDArray[np.float32], rate_factor: float) -> None:
    """Take one step of gradient descent."""
    weights = fragment[-NUM_WEIGHTS:]
    weights -= rate_factor * _RATES * (weights - _TARGET)


def loss_of(fragments: Iterable[NDArray[np.float32]]) -> float:
    """Return the loss of a model, which is the mean of the losses of its fragments."""
    errors = [(fragment[-NUM_WEIGHTS:] - _TARGET) / _SCALE for fragment in fragments]
    return 1 + statistics.fmean(np.square(error).mean() for error in errors)


INITIAL_LOSS = loss_of([np.zeros(NUM_WEIGHTS, np.float32)])
merged_values: dict[str, tuple[float, NDArray[np.float32]]] = {}  # by digest, the time and the result of each merge
exact_values: dict[tuple[str, int], NDArray[np.float32]] = {}  # by digest and step, before the download's rounding
