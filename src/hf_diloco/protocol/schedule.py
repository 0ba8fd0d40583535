"""The records by which all learners of a run follow one learning rate schedule.

A learner describes its optimizer in a :class:`TrainingSpec` when it joins. The syncer answers with a :class:`Schedule`,
and replaces it whenever it is outdated. Runs store both by the order of their fields, so new fields go last.
"""

from __future__ import annotations

import math
from typing import NamedTuple

LENGTH_TOLERANCE = 0.05  # fraction of the run's steps, because shards differ slightly in size


class TrainingSpec(NamedTuple):
    """The settings of a training script that all learners should share. An empty value is unknown."""

    optimizer: str = ""
    peak_rates: tuple[float, ...] = ()  # the distinct values of the parameter groups, largest first
    weight_decays: tuple[float, ...] = ()  # likewise
    scheduler: str = ""  # without one, the script may set other rates than `peak_rates` by itself
    warmup_steps: int = 0
    warmup_share: float = 0.0  # of the script's length
    is_decay_scalable: bool = False  # `Schedule.decay_factor` has an effect


class Schedule(NamedTuple):
    """How a learner adapts its script's learning rate, weight decay and gradient clipping to the run."""

    rate_factor: float = 1.0
    decay_factor: float = 1.0
    stretch: float = 1.0  # in a run by steps: steps of the script's scheduler per global step
    progress: float = 0.0  # in a run by tokens: the share that all learners have trained
    progress_per_step: float = 0.0  # what they add to it during one step of this learner
    num_clipped_together: float = 1.0  # see algorithm/clipping.py
    min_global_step: float = 0.0  # that the run reached while this learner paused; only the learner sets it

    def after(self, num_steps: int) -> Schedule:
        """Return the schedule with the progress that is expected ``num_steps`` inner steps later."""
        return self._replace(progress=self.progress + num_steps * self.progress_per_step)

    def with_step_left(self) -> Schedule:
        """Return the schedule with its progress limited, so that it does not end training before the next step."""
        return self._replace(progress=min(self.progress, 1 - self.progress_per_step, math.nextafter(1, 0)))


def with_fixed_phases(step: int, total: int, global_step: int, warmup_steps: int, decay_steps: int) -> int:
    """Return the step of a scheduler of ``total`` steps, for a run that has done ``step / total`` of its work.

    A warm-up or final decay that is specified in steps takes that many global steps, as it does under DDP. The rest of
    the schedule is compressed or stretched to compensate.
    """
    if not (warmup_steps or decay_steps) or step >= total:
        return step
    if global_step <= warmup_steps:
        return global_step
    rate = step / global_step  # steps of the scheduler per global step
    warmed_up_at, decays_at = rate * warmup_steps, total - rate * decay_steps
    if step >= decays_at:
        return total - math.ceil((total - step) / rate)
    num_stable = total - warmup_steps - decay_steps
    return warmup_steps + int((step - warmed_up_at) * num_stable / (decays_at - warmed_up_at))
