"""Converts the progress of a run by epochs, tokens or recipe steps into a step of the script's scheduler.

``phases`` are the steps of the warm-up and of the final decay, or 0 for one that is a share of the run. A phase that is
given in steps takes that many global steps, as it does under DDP. With ``recipe_learners``, it covers the examples of
that many steps of the recipe instead. The rest of the schedule makes up the difference.
"""

from __future__ import annotations

import math

from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.schedule import Schedule


def step_by_recipe(schedule: Schedule) -> int:
    """Return the step of the scheduler in a run whose length is set in steps of a recipe."""
    return round(schedule.progress * schedule.recipe_steps * schedule.stretch)


def step_by_tokens(schedule: Schedule, total: int, global_step: int, phases: tuple[int, int]) -> int:
    """Return the step of a scheduler of ``total`` steps."""
    return min(_with_phases(round(schedule.progress * total), total, schedule, global_step, phases), total - 1)


def announced_position(schedule: Schedule, limit: int) -> int:
    """Return the position that a run by epochs has reached according to a schedule."""
    return round(schedule.progress * limit)


def step_by_epochs(
    schedule: Schedule, own: DataSpec, num_read: int, limit: int, global_step: int, phases: tuple[int, int]
) -> int:
    """Return the step of a scheduler that was built for reading ``limit`` positions in the batches of ``own``.

    With one dataset, the rate follows ``num_read``, as the script's epoch does. The schedule's progress is then only a
    lower bound after a pause.
    """
    position = announced_position(schedule, limit)
    if schedule.num_datasets <= 1:
        position = max(position, num_read)
    step, total = own.steps_until(position), own.steps_until(limit)
    # The only learner repeats the rates of the steps that it has lost.
    if schedule.num_datasets or schedule.recipe_steps or global_step < step:
        step = _with_phases(step, total, schedule._replace(progress=position / limit), global_step, phases)
    return max(min(step, total - 1), 0)


def _with_phases(step: int, total: int, schedule: Schedule, global_step: float, phases: tuple[int, int]) -> int:
    warmup_steps, decay_steps = phases
    if not any(phases) or step >= total:
        return step
    if schedule.recipe_steps:
        global_step = step * schedule.recipe_steps / total
    if global_step <= warmup_steps:
        return int(global_step)
    if decay_steps and schedule.decay_share:  # the rate is constant between the two phases
        share_left = min((1 - schedule.progress) / schedule.decay_share, 1)
        return total - round(share_left * decay_steps)
    rate = step / global_step  # steps of the scheduler per global step
    warmed_up_at, decays_at = rate * warmup_steps, total - rate * decay_steps
    if step >= decays_at:
        return total - math.ceil((total - step) / rate)
    num_stable = total - warmup_steps - decay_steps
    return warmup_steps + int((step - warmed_up_at) * num_stable / (decays_at - warmed_up_at))
