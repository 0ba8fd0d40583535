"""Decides which of the recipe's steps a Trainer shows to its script, so that it sees each once and in order.

``state.global_step`` follows the run. After each step that a learner trains, one of three things happens:

- The count rises by one, as in plain training.
- The learner is behind, and *empty steps* follow. They have everything that ends a step, such as callbacks, logs,
  evaluations and checkpoints, but no batch.
- The learner is ahead, and *holds* the count. To its callbacks, the next batch belongs to the same step.

Only the learner's last step reaches ``max_steps``. A new process continues at the run's step, as if it had resumed a
checkpoint of that step. If a stop has kept it from an evaluation, it ends that step again.

A run whose length is in tokens or in global steps has no such steps to share. There, each learner counts its own.
"""

from typing import NamedTuple

from hf_diloco.protocol.learner.position import TOLERATED_STEPS, Position

# The script's code takes time, so a learner that is far behind keeps training while it catches up.
MAX_EMPTY_STEPS = 100
MAX_LEAD = 1  # of the count over the run's step, which is an estimate


class Interruption(NamedTuple):
    """What a checkpoint says about the way in which its process has ended."""

    was_stopped: bool = False  # with the whole run, so the others have at most completed their last steps since
    lacks_evaluation: bool = False  # It was due at the checkpoint's step.


def first_step(
    position: Position,
    step: int,
    num_missed_steps: int,
    ending: Interruption,
    *,
    has_epoch_limit: bool,
    has_ended: bool,
) -> int:
    """Return the count at which a process continues, if its checkpoint has ``step``.

    With ``has_epoch_limit``, Trainer's loop ends after the script's own steps.
    """
    if position.has_fixed_steps:
        return step
    if not position.shares_steps:
        continued = step + num_missed_steps
        # On resuming from a later step, Trainer would have too few epochs left.
        limit = max(int(position.share_of_steps * position.num_script_steps), step)
        return min(continued, limit) if has_epoch_limit else continued
    step -= ending.lacks_evaluation and not has_ended
    num_behind = position.run_step - step
    # Empty steps make up for the others having started sooner, or having stopped later.
    has_missed = num_missed_steps > (MAX_EMPTY_STEPS if ending.was_stopped and not has_ended else 0)
    if (has_missed and num_behind > TOLERATED_STEPS) or num_behind < -TOLERATED_STEPS:
        step = position.run_step
    return step if has_ended else min(step, position.num_run_steps - 1)


def next_step(position: Position, step: int) -> int:
    """Return the count that follows ``step`` once the learner has trained a step that is not its last."""
    if not position.shares_steps:
        return step + 1
    if position.run_step - (step + 1) > TOLERATED_STEPS:
        target = min(position.run_step, step + 1 + MAX_EMPTY_STEPS)
    else:
        target = min(step + 1, position.run_step + MAX_LEAD)
    return _before_last(position, step, target)


def interrupted_step(position: Position, step: int) -> int:
    """Return the same for a learner that must stop. It has no time for empty steps, and its checkpoint needs a name."""
    return _before_last(position, step, step + 1) if position.shares_steps else step + 1


def _before_last(position: Position, step: int, target: int) -> int:
    return max(min(target, position.num_run_steps - 1), step)


def final_step(position: Position, step: int) -> int:
    """Return the count that follows ``step`` when the run ends. It is below the length only if the run is cut short."""
    if not position.shares_steps:
        return step + 1
    length = position.num_run_steps
    return max(length if position.expects_end else position.named_step(length), step + 1)


def is_own_last(position: Position, step: int, num_steps: int) -> bool:
    """Return whether a script of ``num_steps`` has taken its last one, although the run may have more."""
    return position.has_fixed_steps and step >= num_steps


def first_max_steps(position: Position, step: int, num_steps: int, global_step: int) -> int:
    """Return the ``max_steps`` of a process that continues at ``step``, if its script has ``num_steps``."""
    if position.has_fixed_steps:
        # A checkpoint can be newer than the run's last merge. The steps in between are repeated.
        return num_steps + max(step - global_step, 0)
    if position.has_script_length:
        return position.num_run_steps
    per_step = position.schedule.progress_per_step
    return _estimate_for_tokens(position, step, round(1 / per_step) if per_step else position.num_run_steps)


def max_steps(position: Position, step: int, previous: int, *, is_last: bool) -> int:
    """Return the ``max_steps`` that the script should see on its way to ``step``."""
    if position.has_fixed_steps:
        repeats_steps = position.schedule.steps_set_back and not is_last
        return step + position.num_clock_steps_left if repeats_steps else previous
    if is_last:  # Trainer and callbacks recognize the last step by this.
        return step
    if position.has_script_length:
        return max(position.num_run_steps, step + 1)
    return _estimate_for_tokens(position, step, previous)


def _estimate_for_tokens(position: Position, step: int, default: int) -> int:
    """Return the length by which ``global_step / max_steps`` is the progress of the run."""
    estimate = round(step / position.share) if step and position.share > 0 else default
    return max(estimate, step + 1)
