"""Decides which of the recipe's steps a Trainer shows to its script, so that it sees each once and in order.

``state.global_step`` follows the run. After each step that a learner trains, one of three things happens:

- The count rises by one, as in plain training.
- The learner is behind, and *empty steps* follow. They have everything that ends a step, such as callbacks, logs,
  evaluations and checkpoints, but no batch.
- The learner is ahead, and *holds* the count. To its callbacks, the next batch belongs to the same step.

Only the learner's last step reaches ``max_steps``. A new process continues at the run's step, as if it had resumed a
checkpoint of that step.

A run whose length is in tokens or in global steps has no such steps to share. There, each learner counts its own.
"""

from transformers import TrainerState, TrainingArguments

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.protocol.learner.position import TOLERATED_STEPS, Position

# Callbacks take time, so a learner that is far behind catches up over several steps, and keeps training meanwhile.
MAX_EMPTY_STEPS = 100
MAX_LEAD = 1  # of the count over the run's step, which is an estimate

# Each flag of `TrainerControl`, with the prefix of its strategy and its interval.
REQUESTS = {"should_log": "logging", "should_evaluate": "eval", "should_save": "save"}


def first_step(member: Membership, step: int, *, has_epoch_limit: bool) -> int:
    """Return the count at which a process continues, if its checkpoint has ``step``.

    With ``has_epoch_limit``, Trainer's loop ends after the script's own steps.
    """
    position = member.position
    if position.has_fixed_steps:
        return step
    if not position.shares_steps:
        continued = step + member.num_missed_steps
        # On resuming from a later step, Trainer would have too few epochs left.
        limit = max(int(position.share_of_steps * position.num_script_steps), step)
        return min(continued, limit) if has_epoch_limit else continued
    num_behind = position.run_step - step
    # If no merge is missed, the others have only started sooner, and empty steps make up for that.
    is_late = num_behind > TOLERATED_STEPS and member.num_missed_steps > 0
    if is_late or num_behind < -TOLERATED_STEPS:
        step = position.run_step
    return step if member.has_ended else min(step, position.num_run_steps - 1)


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


def superseded_requests(args: TrainingArguments, state: TrainerState, num_empty_steps: int) -> list[str]:
    """Return the flags that Trainer sets now and again in the empty steps that follow, for the same weights."""
    flags = []
    for flag, kind in REQUESTS.items():
        interval = getattr(state, f"{kind}_steps")
        is_by_steps = getattr(args, f"{kind}_strategy") == "steps" and interval
        if is_by_steps and state.global_step % interval == 0 and interval <= num_empty_steps:
            flags.append(flag)
    return flags


def first_max_steps(member: Membership, state: TrainerState, step: int) -> int:
    """Return the ``max_steps`` of a process that continues at ``step``."""
    position, schedule = member.position, member.learner.schedule
    if position.has_fixed_steps:
        # A checkpoint can be newer than the run's last merge. The steps in between are repeated.
        return state.max_steps + max(step - member.learner.global_step, 0)
    if position.has_script_length:
        return position.num_run_steps
    by_speed = round(1 / schedule.progress_per_step) if schedule.progress_per_step else position.num_run_steps
    return _estimate_for_tokens(position, step, by_speed)


def max_steps(member: Membership, state: TrainerState, step: int, *, is_last: bool) -> int:
    """Return the ``max_steps`` that the script should see on its way to ``step``."""
    position, learner = member.position, member.learner
    if position.has_fixed_steps:
        repeats_steps = learner.schedule.steps_set_back and not is_last
        return step + learner.total_steps - learner.clock.counted_step if repeats_steps else state.max_steps
    if is_last:  # Trainer and callbacks recognize the last step by this.
        return step
    if position.has_script_length:
        return max(position.num_run_steps, step + 1)
    return _estimate_for_tokens(position, step, state.max_steps)


def _estimate_for_tokens(position: Position, step: int, default: int) -> int:
    """Return the length by which ``global_step / max_steps`` is the progress of the run."""
    estimate = round(step / position.share) if step and position.share > 0 else default
    return max(estimate, step + 1)
