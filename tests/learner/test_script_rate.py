"""Tests the limit on learning rates that follow a script's own count."""

from types import SimpleNamespace

import pytest
import torch

from hf_diloco.learner.optimizer.step_scaling import StepScaling
from hf_diloco.learner.optimizer.warm_up import warm_up
from hf_diloco.protocol.schedule import NO_RATE_LIMIT, Schedule
from hf_diloco.protocol.syncer.progress.schedules import RateLimit

pytestmark = pytest.mark.fast


def decay(step):
    return min((step + 1) / 5, 1 - step / 100)


def by_epoch(step):
    return 0.5 ** (step // 20)


def cycles(step):
    return 1 - step % 20 / 20


class Process:
    """A script with two parameter groups. The second has half the rate of the first."""

    def __init__(self, limit, learner_id, curve, *, peak=0.1, first_step=0, is_late=False, has_scheduler=False):
        self._limit, self._learner_id, self._curve, self._peak, self._step = limit, learner_id, curve, peak, first_step
        self._weights = [torch.zeros((), dtype=torch.float64) for _ in range(2)]
        self._optimizer = torch.optim.SGD([{"params": [weight]} for weight in self._weights], peak)
        self._scaling = StepScaling(self._optimizer)
        self._scaling.begin(1.0)
        limit.forget(learner_id)
        self._scaling.script_rate.begin(
            lambda: has_scheduler, limit.value, is_late=is_late, has_resumed=first_step > 0, is_first_rank=True
        )

    def step(self):
        """Take a step, and return the share of the peak rate by which it has moved the weights."""
        rate = self._peak * self._curve(self._step)
        self._step += 1
        for group, weight, share in zip(self._optimizer.param_groups, self._weights, (1, 0.5), strict=True):
            group["lr"] = share * rate
            weight.zero_().grad = -torch.ones_like(weight)
        self._scaling.schedule = Schedule(rate_limit=self._limit.value)
        self._optimizer.step()
        self._limit.record(self._learner_id, self._scaling.script_rate.offer)
        assert self._optimizer.param_groups[0]["lr"] == rate
        assert self._weights[0] == 2 * self._weights[1]
        return float(self._weights[0]) / self._peak

    def train(self, num_steps, *, reads_every=0):
        """Take steps, and read the run's step before some of them."""
        rates = []
        for step in range(num_steps):
            if reads_every and step % reads_every == 0:
                self._scaling.script_rate.record_read()
            rates.append(self.step())
        return rates


@pytest.fixture
def limit():
    return RateLimit()


@pytest.mark.parametrize("curve", [decay, by_epoch])
@pytest.mark.parametrize("options", [{}, {"peak": 0.3}, {"first_step": 30}], ids=str)
def test_restarted_process_takes_the_rate_of_the_most_advanced(limit, curve, options):
    fast, slow = Process(limit, 0, curve), Process(limit, 1, curve)
    fast.train(79)
    assert slow.train(30) == pytest.approx(list(map(curve, range(30))))
    restarted = Process(limit, 2, curve, is_late=True, **options)
    fast.train(2)
    for _ in range(19):
        expected = fast.step()
        slow.step()
        assert restarted.step() == pytest.approx(expected, rel=0.06)


def test_limit_outlives_its_process_until_another_has_caught_up(limit, caplog):
    Process(limit, 0, decay).train(70)
    reached = limit.value
    assert reached == pytest.approx(decay(69), rel=0.06)
    assert Process(limit, 0, decay, is_late=True).train(100) == pytest.approx(
        [min(decay(step), reached) for step in range(100)]
    )
    assert limit.value == pytest.approx(decay(99))
    assert caplog.text.count("until the script has caught up") == 1


@pytest.mark.parametrize(
    ("curve", "num_steps", "first_step"),
    [
        pytest.param(decay, 4, 0, id="restart during the warm-up"),
        pytest.param(cycles, 39, 0, id="restart in the second cycle"),
        pytest.param(cycles, 20, 20, id="checkpoint at the end of the first cycle"),
        pytest.param(decay, 70, 50, id="earlier checkpoint of the only learner"),
    ],
)
def test_rate_that_is_due_to_rise_is_not_limited(limit, curve, num_steps, first_step):
    Process(limit, 0, curve).train(num_steps)
    rates = Process(limit, 0, curve, is_late=True, first_step=first_step).train(45)
    assert rates == pytest.approx([curve(first_step + step) for step in range(45)])


def test_limit_of_a_script_with_the_wrong_length_ends_with_it(limit):
    healthy = Process(limit, 0, lambda step: 1.0)
    Process(limit, 1, lambda step: 1 - step / 10).train(11)
    corrected = Process(limit, 1, lambda step: 1.0, is_late=True)
    healthy.step()
    assert corrected.step() == 1


def test_process_that_lacks_steps_takes_the_rate_of_the_most_advanced(limit):
    fast, slow = Process(limit, 0, decay), Process(limit, 1, decay)
    slow.train(20)
    fast.train(60)
    slow._scaling.script_rate.lacks_steps = slow._scaling.script_rate.falls_by_steps = True
    assert slow.step() == pytest.approx(decay(59), rel=0.06)
    assert not limit.are_all_behind
    limit.forget(0)
    assert limit.are_all_behind
    limit.forget(1)
    assert not limit.are_all_behind


def test_rates_are_behind_until_a_restarted_process_has_caught_up(limit):
    Process(limit, 0, decay).train(70)
    restarted = Process(limit, 0, decay, is_late=True)
    restarted.train(60)
    assert limit.are_all_behind
    restarted.train(15)
    assert not limit.are_all_behind


def test_first_change_is_reported_once(limit, caplog):
    process = Process(limit, 0, by_epoch)
    process.train(20)
    assert not caplog.text
    process.step()
    assert "LambdaLR" in caplog.text
    process.train(40)
    assert len(caplog.records) == 1


@pytest.mark.parametrize(("curve", "reads_every"), [(decay, 1), (by_epoch, 20)])
def test_rate_that_changes_only_after_reading_the_step_has_no_limit(limit, caplog, curve, reads_every):
    rates = Process(limit, 0, curve).train(70, reads_every=reads_every)
    assert rates == pytest.approx(list(map(curve, range(70))))
    assert limit.value == NO_RATE_LIMIT
    assert not caplog.text


@pytest.mark.parametrize("reads_every", [0, 1, 10])
def test_step_that_is_read_for_a_log_changes_the_limit_on_no_rank(limit, caplog, reads_every):
    Process(limit, 0, decay).train(70, reads_every=10)
    assert "LambdaLR" in caplog.text
    rates = Process(limit, 0, decay, is_late=True).train(20, reads_every=reads_every)
    assert rates == pytest.approx([min(decay(step), limit.value) for step in range(20)])
    assert limit.value == pytest.approx(decay(69), rel=0.06)


def test_warm_up_of_an_optimizer_without_hooks_is_not_taken_for_the_scripts_rate(caplog):
    group, applied = {"lr": 1.0, "params": []}, []
    optimizer = SimpleNamespace(param_groups=[group], step=lambda: applied.append(group["lr"]))
    scaling = StepScaling(optimizer)
    scaling.begin(1.0)
    scaling.script_rate.begin(lambda: False, NO_RATE_LIMIT, is_late=True, has_resumed=False, is_first_rank=True)
    warm_up(optimizer)
    for _ in range(4):
        optimizer.step()
    assert applied == pytest.approx([0.05, 0.1, 0.15, 0.2])
    assert scaling.learning_rate == 1
    assert not caplog.text


def test_scheduler_that_is_not_yet_in_its_place_is_limited_by_the_runs_rate(limit, caplog):
    def rates_of(process, num_awaiting_steps, num_steps):
        script_rate = process._scaling.script_rate
        script_rate.awaits_scheduler = True
        first = process.train(num_awaiting_steps)
        script_rate.awaits_scheduler = False
        return first + process.train(num_steps - num_awaiting_steps)

    def falling(step):
        return 0.97**step

    assert rates_of(Process(limit, 0, falling, has_scheduler=True), 2, 100) == pytest.approx(
        list(map(falling, range(100)))
    )
    restarted = Process(
        limit, 1, lambda step: falling(step if step < 2 else 100 + step), is_late=True, has_scheduler=True
    )
    assert rates_of(restarted, 2, 3) == pytest.approx([falling(99), falling(99), falling(102)], rel=0.06)
    assert not caplog.text
