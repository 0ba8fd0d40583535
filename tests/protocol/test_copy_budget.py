"""Tests the limits on a learner's copies between its accelerator and the host."""

import pytest

from hf_diloco.protocol.learner.copy_budget import CopyBudget

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(("num_parameters", "step_seconds"), [(150e6, 0.1), (1e9, 0.3), (1e9, 1), (3e9, 1)])
def test_copies_take_a_twentieth_of_a_step_at_25_gigabytes_per_second(num_parameters, step_seconds):
    num_copies = CopyBudget(num_parameters, 24, 24).copies_per_step(step_seconds)
    bytes_each_way = num_copies * 4 * num_parameters / 24
    assert 2 * bytes_each_way / 25e9 == pytest.approx(0.05 * step_seconds)


@pytest.mark.parametrize(("num_parameters", "expected"), [(10e6, 24), (1e9, 6), (3.2e9, 2), (3.3e9, 1)])
def test_long_steps_copy_at_most_one_gibibyte(num_parameters, expected):
    budget = CopyBudget(num_parameters, 24, 24)
    assert budget.copies_per_step(60) == budget.max_copies == expected


@pytest.mark.parametrize("sync_every", [1, 4, 24, 100])
def test_limits_always_allow_the_usual_interval(sync_every):
    budget = CopyBudget(8 * 10**9, 33, sync_every)
    assert budget.max_copies >= budget.copies_per_step(0.01) == 33 / sync_every


def test_several_ranks_promise_no_more_copies_than_they_can_agree_on():
    assert CopyBudget(10**9, 24, 24, apply_lag_steps=2).copies_per_step(60) == 1.6
    assert CopyBudget(10**9, 24, 24, apply_lag_steps=2, slowdown=4).copies_per_step(60) == 1.6


@pytest.mark.parametrize(("slowdown", "per_step", "max_copies"), [(1, 1.375, 2), (2, 2.75, 3), (4, 5.5, 6), (10, 8, 8)])
def test_slow_learner_copies_up_to_a_quarter_of_a_large_model_to_keep_up(slowdown, per_step, max_copies):
    budget = CopyBudget(8 * 10**9, 33, 24, slowdown=slowdown)
    assert budget.copies_per_step(step_seconds=slowdown) == per_step
    assert budget.max_copies == max_copies
