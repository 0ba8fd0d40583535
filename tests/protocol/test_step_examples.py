"""Tests for how a learner counts the examples and the time of its steps."""

import random

import pytest

from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.learner.counters import Counters
from hf_diloco.protocol.learner.step_examples import StepRead, count_examples
from hf_diloco.protocol.pace import StepTimer
from hf_diloco.protocol.schedule import Schedule, StepSpec

pytestmark = pytest.mark.fast

DIVISIBLE = StepSpec(8, num_parts=2)


def test_epochs_count_as_the_steps_of_one_machine_however_they_are_divided():
    draw = random.Random(0)
    for _ in range(200):
        spec = DataSpec("text", "random", epoch_size=draw.randint(1, 100), step_size=draw.randint(2, 32))
        schedule = Schedule(batch_share=0.5, recipe_batch=spec.step_size, step_examples=spec.step_size)
        position = num_counted = 0
        while position < 3 * spec.epoch_size:
            _, (_, epoch_end) = spec.epoch_at(position)
            end = min(position + draw.randint(1, spec.step_size), epoch_end)
            num_counted += count_examples(StepRead.of(((position, end),), spec), schedule, DIVISIBLE)
            position = end
        assert num_counted == spec.steps_until(position) * spec.step_size


@pytest.mark.parametrize(
    ("read", "recipe_batch", "is_divisible", "expected"),
    [
        pytest.param(StepRead(3), 8, True, 8, id="the recipe's own step at the end of a stream"),
        pytest.param(StepRead(8, 20), 8, True, 8, id="a loop that accumulates across epochs"),
        pytest.param(StepRead(3), 16, True, 3, id="a short step of a part of the recipe"),
        pytest.param(StepRead(12), 8, True, 12, id="a loop that makes up batches"),
        pytest.param(StepRead(32), 8, False, 8, id="undeclared accumulation"),
        pytest.param(StepRead(), 16, False, 8, id="data that is not distributed"),
    ],
)
def test_count_of_an_undivided_step(read, recipe_batch, is_divisible, expected):
    schedule = Schedule(recipe_batch=recipe_batch, step_examples=8)
    assert count_examples(read, schedule, DIVISIBLE if is_divisible else StepSpec(8)) == expected


def test_examples_are_counted_with_their_step_when_its_tokens_arrive_late():
    counters = Counters()
    for num_examples in 2, 4, 6:
        counters.record_read(StepRead(num_examples))
        counters.end_step(Schedule(), DIVISIBLE)
    counters.count(num_steps=1, num_tokens=20)
    assert counters.work == (1, 20, 2, 0)
    counters.count(num_steps=2, num_tokens=100)
    assert counters.work == (3, 120, 12, 0)


@pytest.mark.parametrize(("ends", "expected"), [([48, 49], 1), ([1, 3], 1.2), ([2, 4, 5], 1.8)])
def test_only_a_slow_first_step_is_left_out_of_the_average(ends, expected):
    timer = StepTimer()
    for now in ends:
        timer.step(now)
    assert timer.step_seconds == pytest.approx(expected)
