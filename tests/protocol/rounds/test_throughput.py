"""Tests for the speed of a learner, and for the number of learners that the outer step and the schedule assume."""

import pytest
from rounds_by_hand import FIRST, Syncer, make_update

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.progress.throughput import CombinedWork, Throughput

pytestmark = pytest.mark.fast


def rates_after(steps):
    """Return the measured rate from the second step on, given the tokens and the seconds of each step."""
    throughput, rates = Throughput(), []
    for count in range(1, len(steps) + 1):
        tokens, seconds = map(sum, zip(*steps[:count], strict=True))
        stamp = ms.Stamp(seconds, 0)
        throughput.record(ms.Progress(global_step=count, steps=count, tokens=tokens, step_seconds=1, stamp=stamp))
        rates.append(throughput.tokens_per_second)
    return rates[1:]


@pytest.mark.parametrize(
    "steps",
    [[(400, 4)] * 20 + [(100, 1)] * 20, [(100, 60)] + [(100, 1)] * 5, [(100, 1)] * 5 + [(100, 90), (100, 1)]],
    ids=["divided_batch", "compilation", "evaluation"],
)
def test_rate_of_a_steady_machine_is_constant(steps):
    assert set(rates_after(steps)) == {100}


@pytest.mark.parametrize("seconds", [0.125, 2, 8])
def test_rate_follows_a_change_of_speed(seconds):
    assert rates_after([(100, 1)] * 50 + [(100, seconds)] * 16)[-1] == 100 / seconds


def test_learner_without_a_step_counts_as_average():
    assert CombinedWork.of({0: 10.0, 1: 30.0, 2: 0.0}).rates == {0: 10.0, 1: 30.0, 2: 20.0}


@pytest.mark.parametrize(
    ("rates", "expected"),
    [([], 1), ([1, 1, 0.25], 2), ([1, 1, 0.3], 3), ([1.1, 1, 0.9, 1], 4), ([1, 1, *[0.125] * 6], 4)],
)
def test_slow_learners_count_as_less_than_equal_ones(rates, expected):
    assert CombinedWork.of(dict(enumerate(rates))).num_equals == expected


@pytest.mark.parametrize(("slowdown", "num_dead", "expected"), [(12, 0, 4), (14, 0, 1), (1, 3, 1)])
def test_outer_step_and_schedule_count_the_same_learners(slowdown, num_dead, expected):
    syncer = Syncer(4)
    for who in (1, 2, 3):
        syncer.step(who, 2, step_seconds=slowdown)
    for who in range(num_dead):
        syncer.lose(who + 1)
    # The schedule's count follows the speeds once per global step.
    syncer.step(0, 3)
    shares = syncer.rounds.shares.of_merge({0: make_update(ms.NO_ROUND, 0, "a", 4, FIRST)})
    assert shares.num_learners == syncer.rounds.members.work.num_learners == expected
