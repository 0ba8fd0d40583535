"""Checks that all learners have followed one schedule, whatever their checkpoints have restored."""

import math
from collections import Counter, defaultdict

from fault_simulation.checks.applicability import Check, applies
from fault_simulation.checks.marks import HARMLESS, expect, lag_steps
from fault_simulation.script import Step
from fault_simulation.world import World

_LOSE_EVENTS = ("restore", "cut_power", "fill_disk", "lose_run", "copy_directory")  # or give two runs the same key
# The syncer announces the progress to a learner that has paused for two of its mean steps. Single steps vary by 10 %.
_UNNOTICED_PAUSE_STEPS = 2.5


def check_schedule(world: World) -> None:
    peaks: dict[str, set[float]] = defaultdict(set)  # by run key
    for step in world.steps:
        if peak := _unscaled_peak(world, step):
            peaks[step.rates.run_key].add(peak)
            _check_decay(world, step, peak)
    if applies(Check.ONE_PEAK, not world.main.has_had(*_LOSE_EVENTS)):
        expect(all(len(found) == 1 for found in peaks.values()), f"schedule: the peak rates differ: {dict(peaks)}")
    if applies(Check.SCHEDULE_BY_STEPS, world.scenario.num_epochs is None and not world.main.budget):
        _check_positions_by_steps(world)
    elif applies(Check.SCHEDULE_BY_WORK, len(world.runs) == 1 and _has_lost_nothing(world)):
        _check_positions_by_work(world)


def _unscaled_peak(world: World, step: Step) -> float | None:
    """Return a step's peak rate without --lr-scale. The learners' peaks are powers of 3, and the scales of 2."""
    scales = world.lr_scales[step.pid]
    for scale in scales:
        peak = 3.0 ** round(math.log(step.rates.peak / scale, 3))
        if math.isclose(peak * scale, step.rates.peak):
            return peak
    expect(False, f"schedule: {step} has none of the scales {scales}")
    return None


def _check_decay(world: World, step: Step, peak: float) -> None:
    weight_decay = step.rates.weight_decay / step.rates.decay_factor
    num_learners = round((peak / weight_decay) ** 2, 6)  # each script's decay equals its peak rate
    fixed = world.scenario.settings.get("expected_learners")
    allowed = [fixed] if fixed else range(1, len(world.main.learners) + 1)
    expect(num_learners in allowed, f"schedule: {step} has the weight decay of {num_learners} learners")


def _check_positions_by_steps(world: World) -> None:
    for step in world.steps:
        total_steps = int(step.rates.run_key.rpartition("/")[2])
        is_on_schedule = math.isclose(step.rates.position, step.rates.global_step / total_steps)
        expect(is_on_schedule, f"schedule: {step} is not at its global step")


def _has_lost_nothing(world: World) -> bool:
    is_undisturbed = set(world.main.faults) <= HARMLESS | {"leave"} and not world.scenario.links.break_chance
    return is_undisturbed and not world.scenario.has_bad_data and not world.main.status().tokens.lost


def _check_positions_by_work(world: World) -> None:
    """Check that no step is far behind the schedule of an earlier one, and that the schedule is used up at the end."""
    if not world.steps:  # the only learner left before its first one
        return
    tolerance = lag_steps(world) * len(world.main.learners) / len(world.steps)
    reached = 0.0
    num_trained, num_examples = 0, sum(len(step.examples) for step in world.steps)
    if world.scenario.num_epochs and "eval_every" in world.scenario.settings:
        # The schedule goes back by the examples that others repeat because an evaluation has held them for too long.
        num_repeated = _num_repeated_after_evaluations(world)
        tolerance += num_repeated / (num_examples - num_repeated)
    for step in sorted(world.steps, key=lambda step: step.began_at):
        position = step.rates.position
        max_lag = max(tolerance, _num_examples_in_short_pause(world, step) / num_examples)
        expect(position >= reached - max_lag, f"schedule: {step} follows one at {reached:.2f}")
        reached = max(reached, position)
        if not world.scenario.has_second_corpus:  # which slows the schedule down when it arrives
            share = num_trained / num_examples
            expect(
                share - max_lag <= position <= share + tolerance, f"schedule: {step} follows {share:.0%} of the work"
            )
        num_trained += len(step.examples)
    num_reserved = _num_reserved_examples(world)
    expect(reached >= num_examples / (num_examples + num_reserved) - tolerance, f"schedule: it ends at {reached:.2f}")


def _num_examples_in_short_pause(world: World, step: Step) -> int:
    """Count what was trained in the pause before a step, as far as its learner may not have heard of it."""
    paused_at = max((one.at for one in world.steps if one.pid == step.pid and one.at <= step.began_at), default=0.0)
    since = max(paused_at, step.began_at - _UNNOTICED_PAUSE_STEPS * (step.at - step.began_at))
    return sum(len(other.examples) for other in world.steps if other.at > since and other.began_at < step.began_at)


def _num_repeated_after_evaluations(world: World) -> int:
    """Count the examples that were unmerged during a long evaluation, and were trained more than once per epoch."""
    counts = Counter(example for step in world.steps for example in step.examples)
    held_steps = [world.steps[mark] for script in world.main.learners.values() for mark in script.held_marks]
    held = Counter(example for step in held_steps for example in step.examples)
    return sum(min(max(counts[example] - world.scenario.num_epochs, 0), count) for example, count in held.items())


def _num_reserved_examples(world: World) -> int:
    """Count the examples for which the schedule keeps room, because their readers might have returned after a stop."""
    status = world.main.status()
    absent = {learner.learner_id for learner in status.learners if learner.state == "absent"}
    return sum(dataset.num_unread or 0 for dataset in status.coverage if absent.issuperset(dataset.learner_ids))
