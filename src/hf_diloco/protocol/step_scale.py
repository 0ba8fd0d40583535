"""Converts global steps, which order merges and checkpoints, into the recipe's steps, which people read and type."""

from bisect import bisect_right
from typing import NamedTuple

# The scale follows the run to within the larger of these, so a steady run adds few segments.
_TOLERATED_STEPS = 2
_TOLERATED_SHARE = 0.0005
_MIN_MEASURED_STEPS = 24  # for the slope of a segment


class Segment(NamedTuple):
    """From ``outer_step`` on, the recipe's step rises from ``step`` by ``slope`` with each global step."""

    outer_step: int
    step: float
    slope: float


_FIRST = Segment(0, 0.0, 1.0)


class StepScale(NamedTuple):
    """A piecewise linear function. New segments leave past steps as they are, so a checkpoint keeps its name."""

    segments: tuple[Segment, ...] = ()

    def step(self, outer_step: int) -> int:
        """Return the recipe's step at a global step."""
        segment = self._segment(outer_step)
        return round(segment.step + (outer_step - segment.outer_step) * segment.slope)

    def following(self, outer_step: int, step: int, batch_growth: float) -> StepScale:
        """Return the scale after the run was seen at both steps. A change takes effect at the next global step."""
        if abs(self.step(outer_step) - step) <= max(_TOLERATED_STEPS, _TOLERATED_SHARE * step):
            return self
        last = self._segment(outer_step)
        num_steps = outer_step - last.outer_step
        is_measured = num_steps >= _MIN_MEASURED_STEPS and step > last.step
        slope = round((step - last.step) / num_steps if is_measured else batch_growth, 5)
        return self._with(Segment(outer_step + 1, step + slope, slope))

    def ending(self, outer_step: int, step: int) -> StepScale:
        """Return the scale that is exact at the step where a run stops."""
        if self.step(outer_step) == step:
            return self
        return self._with(Segment(outer_step, step, self._segment(outer_step).slope))

    def _segment(self, outer_step: int) -> Segment:
        index = bisect_right(self.segments, outer_step, key=lambda segment: segment.outer_step)
        return self.segments[index - 1] if index else _FIRST

    def _with(self, segment: Segment) -> StepScale:
        return StepScale((*(one for one in self.segments if one.outer_step < segment.outer_step), segment))
