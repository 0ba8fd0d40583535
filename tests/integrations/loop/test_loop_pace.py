"""Tests for the number of empty steps that keeps a loop's count with the run."""

import pytest

from hf_diloco.protocol.learner.step_budget import Pace, StepBudget
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast

NUM_STEPS = 1000


def counts_of(schedule, *, first_step=0, first_count=0, sets_rate=False):
    """Return the run's step and the loop's count before each step that trains, if the run advances by its growth."""
    budget, pace = StepBudget(NUM_STEPS, first_count), Pace(first_step / NUM_STEPS)
    budget.has_longer_steps, budget.sets_rate = False, sets_rate
    counts = {}
    for step in range(first_step, NUM_STEPS, round(schedule.batch_growth)):
        budget.num_taken += max(pace.num_due(budget, schedule, step / NUM_STEPS, first_count), 0)
        counts[step] = budget.num_taken
        budget.num_taken += 1
    return counts


def kept_by(num_learners):
    return Schedule(batch_growth=num_learners, recipe_steps=NUM_STEPS)


@pytest.mark.parametrize(("num_learners", "lag"), [(1, 0), (2, 18), (4, 26)])
def test_count_trails_the_run_by_what_the_others_may_lose(num_learners, lag):
    lags = [step - count for step, count in counts_of(kept_by(num_learners)).items()]
    assert max(lags) == lags[-1] == lag


def test_count_that_sets_the_rate_uses_up_its_reserve_toward_the_end():
    lags = {step: step - count for step, count in counts_of(kept_by(4), sets_rate=True).items()}
    assert lags[800] == 26
    assert all(lag <= 2 + (NUM_STEPS - step) / 4 for step, lag in lags.items())


def test_reserve_stays_when_the_others_have_left():
    budget, pace = StepBudget(NUM_STEPS, 482), Pace(0.0)
    budget.has_longer_steps = False
    assert pace.num_due(budget, kept_by(2), 0.5, 0) == 0
    assert pace.num_due(budget, kept_by(1), 0.5, 0) == 0


@pytest.mark.parametrize(("first_step", "first_count", "closed_at"), [(200, 0, 400), (500, 450, 550), (900, 0, 1000)])
def test_missed_steps_are_spread_over_as_many_steps_or_the_rest_of_the_run(first_step, first_count, closed_at):
    counts = counts_of(kept_by(1), first_step=first_step, first_count=first_count)
    speed = (closed_at - first_count) / (closed_at - first_step)
    for step, count in counts.items():
        assert count == pytest.approx(min(first_count + speed * (step - first_step), step), abs=3)


def test_count_that_may_derive_from_the_epoch_is_not_overtaken():
    assert Pace(0.0).num_due(StepBudget(NUM_STEPS, 480), kept_by(1), 0.5, 0) == 18
    assert Pace(0.0).num_due(StepBudget(NUM_STEPS, 480, epoch_step=500), kept_by(1), 0.5, 0) < 0


@pytest.mark.parametrize(("count", "has_longer_steps", "share"), [(499, False, 1), (498, False, 0), (499, True, 0)])
def test_loop_that_cannot_catch_up_divides_its_batch_only_with_steps_to_spare(count, has_longer_steps, share):
    budget = StepBudget(NUM_STEPS, count)
    budget.has_longer_steps = has_longer_steps
    assert budget.min_share(0.5) == share
