"""Keeps ``state.global_step`` at the recipe's step, and ``global_step / max_steps`` at the progress of the run.

``global_step`` rises by one with each of a learner's steps. A learner that is slow, or that cannot divide its batch,
takes fewer steps than the recipe has. It then adds *empty steps*, which only the script's callbacks see, so that they
act at the steps that they wait for. The count never waits for the run, so ``max_steps`` moves if it is ahead.

A new process skips the steps that the run has taken since its checkpoint, or all of them if it has none. In the
second case, it skips them only after its first step, because callbacks often set themselves up at step 0 or 1.
``missed_steps`` serves the callbacks that wait for one of the skipped steps.
"""

import math

from transformers import TrainerState

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.protocol.learner.position import TOLERATED_STEPS

# Callbacks take time, so a learner that is far behind catches up over several steps, and keeps training meanwhile.
MAX_EMPTY_STEPS = 100


def num_steps_to_skip(member: Membership, step: int, *, has_epoch_limit: bool) -> int:
    """Return the jump of Trainer's ``step``. With ``has_epoch_limit``, its loop ends after the script's own steps."""
    position, num_steps = member.position, member.num_missed_steps
    if position.has_fixed_steps:
        return 0
    if num_steps and not step and position.has_script_length:
        # A run can continue at the step at which its last merge began, although that merge includes later steps.
        num_steps = max(num_steps, round(position.share_of_steps * steps_in_whole_run(member)))
    if position.shares_steps and position.run_step - step - num_steps > TOLERATED_STEPS and _may_lag(member):
        num_steps = position.run_step - step
    if has_epoch_limit:
        # On resuming from a later step, Trainer would have too few epochs left.
        num_behind = int(position.share_of_steps * position.num_script_steps) - step
        num_steps = min(num_steps, max(num_behind, 0))
    return num_steps


def num_empty_steps(member: Membership, state: TrainerState, *, is_last: bool) -> int:
    """Return the steps that the count must add after a step to reach the recipe's. Call this on all ranks."""
    position, step = member.position, state.global_step
    if position.has_fixed_steps or not position.shares_steps or member.stop_requested:
        return 0
    target = position.named_step(position.num_run_steps) if is_last else position.run_step
    if target - step <= (0 if is_last else TOLERATED_STEPS) or not _may_lag(member):
        return 0
    if is_last:
        return target - step
    target = min(target, step + MAX_EMPTY_STEPS)
    # The count pauses at a step at which Trainer saves or evaluates, so that checkpoints have the expected names.
    for interval in (state.save_steps, state.eval_steps):
        if interval and (due := target - target % interval) >= step:
            return int(due) - step
    return target - step


def _may_lag(member: Membership) -> bool:
    """Return False for the only learner of a run, which counts as in plain training unless its batch is too large."""
    return member.learner.schedule.batch_growth > 1 or member.has_peers()


def steps_in_whole_run(member: Membership) -> int:
    """Estimate the steps that this learner would take from the start of the run to its end."""
    schedule, feed = member.learner.schedule, member.feed
    if feed is not None and member.position.is_by_epochs:
        return max(math.ceil(feed.spec.limit / (feed.step_size * feed.num_readers)), 2)
    if schedule.progress_per_step:
        return max(round(1 / schedule.progress_per_step), 1)
    return member.position.num_run_steps


def max_steps(member: Membership, state: TrainerState, num_to_skip: int, *, is_last: bool = False) -> int:
    """Return the ``max_steps`` that the script's callbacks should see at this step."""
    learner = member.learner
    if member.position.has_fixed_steps:
        repeats_steps = learner.schedule.steps_set_back and not is_last
        return (
            state.global_step + learner.total_steps - learner.clock.counted_step if repeats_steps else state.max_steps
        )
    if is_last:  # Callbacks recognize the last step by this.
        return state.global_step
    step, share = state.global_step + num_to_skip, member.position.share_of_steps
    estimate = round(step / share) if step and share > 0 else state.max_steps
    return max(estimate, step + 1)
