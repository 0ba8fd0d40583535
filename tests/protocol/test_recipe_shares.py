"""Tests for the division of a recipe's batch, by itself and in virtual runs."""

import math
from functools import partial
from itertools import accumulate, count, pairwise

import pytest
import torch
from support.run_positions import by_epochs

from hf_diloco import SyncerConfig
from hf_diloco.algorithm.batch_scaling import Contributor, batch_growth, divide_batch, scaling_for
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.schedule import BatchCounter, Schedule, StepSpec
from hf_diloco.protocol.syncer.merging.due_fragments import DueFragments
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(
    ("speeds", "num_parts", "counts", "growth"),
    [
        ([1], 8, [8], 1),
        ([3, 1], 8, [6, 2], 1),
        ([1.09, 1, 1, 0.91], 4, [1, 1, 1, 1], 1),
        ([1.09, 0.91], 4, [2, 2], 1),
        ([1.11, 0.89], 4, [2.22, 1.78], 1),
        ([1, 1], 3, [1.5, 1.5], 1),
        ([1] * 7, 8, [8 / 7] * 7, 1),
        ([1] * 3, 16, [16 / 3] * 3, 1),
        ([1] * 8, 2, [1] * 8, 4),
        ([1, 0.001], 1, [1, 1], 1),
    ],
)
def test_batch_is_divided_by_speed(speeds, num_parts, counts, growth):
    contributors = [Contributor(speed, 2, num_parts) for speed in speeds]
    assert divide_batch(2 * num_parts, contributors) == pytest.approx(counts)
    assert batch_growth(2 * num_parts, contributors, counts) == pytest.approx(growth, abs=0.01)


@pytest.mark.parametrize(
    ("speeds", "num_parts", "counts", "growth"),
    [
        ([1, 1.05, 0.95, 1], 1, [1 / 4] * 4, 1),
        ([1, 1, 1], 1, [1 / 3] * 3, 1),
        ([3, 1], 2, [1.5, 0.5], 1),
        ([1] * 8, 1, [1 / 4] * 8, 2),
        ([1] * 16, 1, [1 / 4] * 16, 4),
    ],
)
def test_device_batch_is_divided_down_to_two_examples(speeds, num_parts, counts, growth):
    contributors = [Contributor(speed, 8, num_parts, num_slices=8) for speed in speeds]
    assert divide_batch(8 * num_parts, contributors) == pytest.approx(counts)
    assert batch_growth(8 * num_parts, contributors, counts) == pytest.approx(growth, abs=0.01)


@pytest.mark.parametrize("num_learners", [2, 4, 8])
@pytest.mark.parametrize(("spread", "are_equal"), [(0.09, True), (0.11, False)])
def test_nearly_equal_learners_get_one_fixed_size(num_learners, spread, are_equal):
    contributors = [
        Contributor(speed, 32, 1, num_slices=32) for speed in [1 + spread, 1 - spread] * (num_learners // 2)
    ]
    counts = divide_batch(32, contributors)
    assert (counts == [1 / num_learners] * num_learners) is are_equal
    assert sum(counts) == pytest.approx(1)


@pytest.mark.parametrize("speeds", [[1, 1], [1, 0.7], [5, 1, 1, 2]])
def test_recipe_for_all_learners_keeps_their_device_batches(speeds):
    contributors = [Contributor(speed, 8, 1, num_slices=8) for speed in speeds]
    assert divide_batch(8 * len(speeds), contributors) == [1] * len(speeds)


def test_learner_with_smaller_device_batch_takes_more_batches():
    assert divide_batch(16, [Contributor(1, 4, 4), Contributor(1, 1, 16)]) == [2, 8]


@pytest.mark.parametrize("num_batches", [3, 8, 49])
@pytest.mark.parametrize("mean", [1, 8 / 7, 1.5, 2.9, 3])
def test_steps_never_deviate_from_their_share_by_more_than_half_a_batch(num_batches, mean):
    counter, schedule = BatchCounter(), Schedule(batch_share=mean / num_batches)
    counts = [counter.take(schedule, num_batches) for _ in range(100)]
    assert set(counts) == {math.floor(mean), schedule.largest_part(num_batches)}
    assert all(abs(total - step * mean) < 0.501 for step, total in enumerate(accumulate(counts), 1))


def test_scaling_is_capped_and_never_raises_the_momentum():
    assert [scaling_for(growth) for growth in (0.25, 1, 4, 100)] == [(0.5, 0.5, 1), (1, 1, 1), (2, 2, 4), (2, 2, 4)]


@pytest.mark.parametrize("recipe_learners", [1, 2])
@pytest.mark.parametrize("recipe_step", [1, 50, 100])
def test_warm_up_covers_the_examples_of_the_recipe(recipe_learners, recipe_step):
    """The warm-up is at the step at which the recipe has read as many examples, whatever the run's global step."""
    num_examples, batch_size, warmup_steps = 4800, 8, 100
    recipe_batch_size = recipe_learners * batch_size
    own = DataSpec("text", "random", num_examples, batch_size, num_epochs=1)
    schedule = Schedule(num_datasets=1, recipe_steps=num_examples / recipe_batch_size)
    num_read = recipe_step * recipe_batch_size
    for global_step in (0, recipe_step // 8, 2 * recipe_step):
        position = by_epochs(schedule, own, num_read=num_read, global_step=global_step, phases=(warmup_steps, 0))
        assert position.schedule_step == recipe_step


@pytest.mark.parametrize(("num_learners", "interval"), [(1, 24), (2, 10), (8, 10)])
def test_adapter_of_several_learners_is_merged_more_often(num_learners, interval):
    due = DueFragments(SyncerConfig())
    due.adapt(num_learners, is_adapter=True)
    due.advance(479, 480)
    assert due.interval == interval


class Model:
    """Records the schedule of each step. An example has three tokens."""

    def __init__(self, num_parts):
        self.shapes = {"weight": (8,)}
        self.step_spec = StepSpec(8, num_parts, is_scalable=True)
        self.schedule, self.positions = Schedule(), []
        self.schedules, self.scheduler_steps = [], []
        self._weight = torch.ones(8)

    def begin_step(self, step):
        self.schedules.append(self.schedule)
        self.scheduler_steps.append(step)

    def end_step(self):
        self._weight += 1e-3
        return 3 * len(self.positions)

    def read(self, fragment):
        return self._weight.clone()

    def add_(self, fragment, correction):
        self._weight += correction

    def write_(self, fragment, value):
        self._weight.copy_(value)

    def forget(self):
        pass


def speed(step_seconds, **changes):
    return Speed(step_seconds=step_seconds, link_seconds=0.01, jitter=0.1, **changes)


def start(step_seconds, num_parts, total_steps=100, fixed_share=0.0, **options):
    models = [Model(num_parts) for _ in step_seconds]
    speeds = [speed(seconds, fixed_share=fixed_share) for seconds in step_seconds]
    config = SyncerConfig(total_steps=total_steps)
    return VirtualRun(config, models, speeds, data=DataSpec("text", "random", 10_000, 8), **options), models


@pytest.mark.parametrize("num_parts", [1, 8])
@pytest.mark.parametrize("scale", [1, 60])
def test_unequal_learners_share_the_steps_of_the_recipe(num_parts, scale):
    run, models = start([scale, 3 * scale], num_parts)
    run.run()
    assert run.syncer.ledger.tokens_merged == pytest.approx(100 * 8 * 3, rel=0.02)
    assert run.saved_at == pytest.approx(75 * scale, rel=0.06)
    assert models[0].scheduler_steps[-1] == pytest.approx(99, abs=2)
    shares = [{schedule.batch_share for schedule in model.schedules[10:]} for model in models]
    assert shares == ([{0.75}, {0.25}] if num_parts == 8 else [{1}, {1}])


@pytest.mark.parametrize(("step_seconds", "num_parts"), [([1] * 3, 4), ([60] * 7, 8), ([1, 1.6], 4)])
def test_step_of_a_learner_is_a_step_of_the_recipe_despite_a_remainder(step_seconds, num_parts):
    run, models = start(step_seconds, num_parts)
    # The first learner knows of no other, and so begins with two whole steps.
    run.run(until=3 * step_seconds[0])
    run.participants.clear()
    run.run()
    assert run.syncer.ledger.tokens_merged == pytest.approx(100 * 8 * 3, rel=0.02)
    for model in models:
        assert model.scheduler_steps[80] - model.scheduler_steps[20] == pytest.approx(60, abs=3)
    assert {model.schedules[-1].batch_growth for model in models} == {1}
    assert run.participants[len(models)] >= run.participants.total() - 1


def test_learners_that_return_together_begin_with_their_shares():
    run, models = start([4] * 4, 4)
    for learner_id in range(4):
        run.at(30, partial(run.preempt, learner_id, 10, 100 + learner_id / 5))
    run.run(until=100)
    run.participants.clear()
    for model in models:
        model.schedules.clear()
    run.run(until=160)
    assert [model.schedules[0].batch_share for model in models] == [0.25] * 4
    assert run.participants.keys() == {4}


def visited_run(num_parts):
    run, models = start([1] * 4, num_parts, total_steps=260, start_seconds=[0, 20, 20, 20])
    for learner_id in 1, 2, 3:
        run.at(60, lambda learner_id=learner_id: run.preempt(learner_id, 5, math.inf))
    run.run()
    return models[0].schedules


def test_shares_follow_joins_and_departures():
    shares = [schedule.batch_share for schedule in visited_run(4)]
    assert (shares[0], shares[60], shares[-1]) == (1, 0.25, 1)


def test_rate_follows_joins_and_departures_smoothly():
    schedules = visited_run(1)
    assert {schedule.momentum_power for schedule in schedules} == {1, 2, 3, 4}
    factors = [schedule.rate_factor for schedule in schedules]
    assert (factors[0], factors[55], factors[-1]) == pytest.approx((1, 2, 1), rel=0.01)
    assert max(abs(math.log(after / before)) for before, after in pairwise(factors)) < 0.11


def test_lost_steps_are_trained_again():
    run, _ = start([1, 1], 1, total_steps=300)
    run.at(100, lambda: run.cut(1, 1000))
    run.at(120, lambda: run.crash(1, math.inf))
    run.run()
    assert run.syncer.ledger.tokens_merged == pytest.approx(300 * 8 * 3, rel=0.01)


@pytest.mark.parametrize("fixed_share", [0, 0.5, 0.9, 1])
@pytest.mark.parametrize("num_slow_steps", [1, 2, 3, 12])
def test_equal_machines_get_equal_parts_after_a_slow_start(fixed_share, num_slow_steps):
    run, models = start([1, 5], 8, total_steps=200, fixed_share=fixed_share)
    times = count(step=0.1)
    while len(models[1].schedules) < num_slow_steps:
        run.run(until=next(times))
    run.set_speed(1, speed(1, fixed_share=fixed_share))
    run.run()
    for model in models:
        assert model.schedules[-10].batch_share == pytest.approx(0.5, abs=0.1)


@pytest.mark.parametrize("fixed_share", [0, 0.2, 0.5, 1])
@pytest.mark.parametrize("slows_down_at", [0, 30])
def test_slower_machine_keeps_a_part_that_matches_its_speed(fixed_share, slows_down_at):
    run, models = start([1, 1], 8, total_steps=400, fixed_share=fixed_share)
    run.at(slows_down_at, partial(run.set_speed, 1, speed(3, fixed_share=fixed_share)))
    run.run()
    (share,) = {schedule.batch_share for schedule in models[1].schedules[-50:]}
    assert share == pytest.approx(0.25, abs=0.06)
