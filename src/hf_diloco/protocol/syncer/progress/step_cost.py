"""Finds out how the time of a learner's step depends on its examples.

A step of b examples takes a time that is proportional to F + b. The *fixed cost* F, in examples, stands for the
optimizer and the launches of kernels. A small step on a GPU takes the same time for any batch, so its F is infinite.

Machines also become faster or slower, so only steps that follow each other closely are compared.
"""

import math
import statistics
from collections import deque
from typing import NamedTuple

_NUM_COMPARED_STEPS = 6
_NUM_ESTIMATES = 9
_MIN_SIZE_RATIO = 1.25  # The noise of the step times would hide a smaller difference.
# A time that grows with at least this power of the size counts as proportional, so that noise does not move the parts.
_PROPORTIONAL_POWER = 0.75
# If a ratio of times is this far from what any fixed cost gives, the machine's speed has changed between the steps.
_IMPLAUSIBLE_RATIO = 1.5


class _Step(NamedTuple):
    num_examples: float
    seconds: float


class StepCost:
    """Estimates a learner's fixed cost whenever the size of its steps changes."""

    def __init__(self) -> None:
        self._steps: deque[_Step] = deque(maxlen=_NUM_COMPARED_STEPS)
        self._estimates: deque[float] = deque(maxlen=_NUM_ESTIMATES)

    def record(self, num_examples: float, seconds: float) -> None:
        """Record a step, or the mean of the steps between two reports."""
        if not num_examples:
            return
        self._steps.append(_Step(num_examples, seconds))
        middle = (min(self._steps).num_examples + max(self._steps).num_examples) / 2
        small = [step for step in self._steps if step.num_examples <= middle]
        large = [step for step in self._steps if step.num_examples > middle]
        if large and (estimate := _fixed_cost(_typical(small), _typical(large))) is not None:
            self._estimates.append(estimate)

    def speedup(self, num_examples: float, other_num_examples: float) -> float:
        """Return by what factor the examples per second would rise if the steps had the other size.

        Until two sizes have been compared, the learner gets the benefit of the doubt. A small part thus never proves
        that a machine is slow. It gets a larger part, which then shows its cost.
        """
        if not self._estimates:
            return max(other_num_examples / num_examples, 1.0)
        fixed_cost = statistics.median_high(self._estimates)
        time_ratio = 1 + (other_num_examples - num_examples) / (fixed_cost + num_examples)
        return other_num_examples / num_examples / time_ratio


def _typical(steps: list[_Step]) -> _Step:
    """Return the step with the median time per example, which leaves out pauses such as a compilation."""
    ordered = sorted(steps, key=lambda step: step.seconds / step.num_examples)
    return ordered[(len(ordered) - 1) // 2]


def _fixed_cost(small: _Step, large: _Step) -> float | None:
    """Return the F that explains two steps, or None if they do not show it."""
    size_ratio = large.num_examples / small.num_examples
    time_ratio = large.seconds / small.seconds
    is_plausible = 1 / _IMPLAUSIBLE_RATIO < time_ratio < _IMPLAUSIBLE_RATIO * size_ratio
    if size_ratio < _MIN_SIZE_RATIO or not is_plausible:
        return None
    if time_ratio <= 1:
        return math.inf
    if time_ratio >= size_ratio**_PROPORTIONAL_POWER:
        return 0.0
    return (large.num_examples - time_ratio * small.num_examples) / (time_ratio - 1)
