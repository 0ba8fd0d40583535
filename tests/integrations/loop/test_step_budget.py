"""Tests that a loop's shares complete the run within the steps that its script counts."""

import pytest

from hf_diloco.protocol.learner.step_budget import MAX_SHARE, StepBudget
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast

NUM_STEPS = 200
HALF = Schedule(batch_share=0.5, recipe_steps=NUM_STEPS)


def schedule_at(num_trained):
    return HALF._replace(progress=min(num_trained / NUM_STEPS, 1))


@pytest.mark.parametrize("num_lost", [0, 16])
@pytest.mark.parametrize("others_speed", [0, 0.6, 1, 1.5])
def test_examples_end_with_the_last_step_although_speeds_are_misjudged_and_work_is_lost(others_speed, num_lost):
    num_trained = 0
    for step in range(NUM_STEPS):
        num_trained -= num_lost * (step == 170)
        num_trained += StepBudget(NUM_STEPS, step).share_until_last_step(schedule_at(num_trained)) * (1 + others_speed)
    assert num_trained == pytest.approx(NUM_STEPS, abs=2)


@pytest.mark.parametrize("num_learners", [2, 4])
def test_batch_returns_to_the_recipe_once_a_loop_without_accumulation_has_its_reserve(num_learners):
    budget, num_trained, combined_shares = StepBudget(NUM_STEPS, 0), 0, []
    budget.has_longer_steps = False
    while num_trained < NUM_STEPS:
        schedule = HALF._replace(batch_share=1 / num_learners, progress=num_trained / NUM_STEPS)
        combined_shares.append(num_learners * budget.share_until_last_step(schedule))
        num_trained += combined_shares[-1]
        budget.num_taken += 1
    assert budget.num_left == pytest.approx(32 * (1 - 1 / num_learners), abs=1)
    assert combined_shares[-20:] == pytest.approx([1] * 20, abs=0.02)


def test_run_by_epochs_leaves_steps_for_work_that_is_lost_at_its_end():
    budget, num_trained = StepBudget(NUM_STEPS, 0), 0
    while num_trained < NUM_STEPS:
        share = budget.share_with_reserve(HALF, num_trained / NUM_STEPS)
        assert 0.5 <= share < 0.6
        num_trained += 2 * share
        budget.num_taken += 1
    num_trained -= 20
    while budget.num_left:
        share = budget.share_with_reserve(HALF._replace(batch_share=1), num_trained / NUM_STEPS)
        assert share <= MAX_SHARE
        num_trained += share
        budget.num_taken += 1
    assert num_trained >= NUM_STEPS


@pytest.mark.parametrize(("lag", "is_awaited"), [(0, False), (10, True), (11, False)])
def test_only_a_loop_that_is_nearly_in_step_aims_for_its_own_last_step(lag, is_awaited):
    assert StepBudget(NUM_STEPS, NUM_STEPS - lag).is_nearly_spent == is_awaited
    assert (StepBudget(NUM_STEPS, 100 - lag).share_until_last_step(schedule_at(100)) < 0.5) == is_awaited


def test_reserve_allows_for_a_script_that_resumes_at_the_first_step_of_an_epoch():
    assert StepBudget(NUM_STEPS, 90, epoch_step=50).share_with_reserve(HALF, 0.5) == 0.5
    assert StepBudget(NUM_STEPS, 90, epoch_step=100).share_with_reserve(HALF, 0.5) > 0.5


def test_loop_that_has_passed_its_planned_steps_keeps_its_share():
    assert StepBudget(NUM_STEPS, NUM_STEPS).share_with_reserve(HALF, 0.5) == 0.5


@pytest.mark.parametrize(("has_divided", "expected"), [(True, 0), (False, 1)])
def test_last_step_after_the_peers_have_completed_the_run_is_as_short_as_possible(has_divided, expected):
    schedule = Schedule(progress=1.0, recipe_steps=NUM_STEPS)
    assert StepBudget(NUM_STEPS, NUM_STEPS - 1).share_until_last_step(schedule, has_divided=has_divided) == expected
