"""Tests how damping follows the time that merges take. tests/tools/simulate/test_damping.py has whole runs."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from rounds_learner import make_hello

from hf_diloco import SyncerConfig
from hf_diloco.core.given_settings import minimal_settings
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.protocol.syncer.damping.control import MergeMeasures, MergeTime, plan_whitening
from hf_diloco.protocol.syncer.damping.damper import Damper
from hf_diloco.protocol.syncer.progress.throughput import CombinedWork

pytestmark = pytest.mark.fast

STEP_SECONDS = 1 / 18  # Three quarters of 24 steps then last 1 s.


def new_damper(rate_factor=1.0, width=64, speeds=(1, 1, 1, 1), is_from_scratch=False):
    member = SimpleNamespace()
    members = SimpleNamespace(work=CombinedWork(dict(enumerate(speeds))), values=list, connected=lambda: [member])
    damper = Damper(SyncerConfig(num_fragments=1), members, 0, rate_factor, is_from_scratch=is_from_scratch)
    hello = replace(make_hello("a"), shapes=[("weight", (width, width))], step=StepSpec(is_scalable=True))
    damper.introduce(member, hello)
    return damper, member


def update(rate_factor, steps=24, tokens=24, diverged_at=None, min_rate=1.0, max_rate=1.0):
    rates = {"rate_factor": rate_factor, "min_rate": min_rate, "max_rate": max_rate}
    return SimpleNamespace(steps=steps, tokens=tokens, diverged_at=diverged_at, **rates)


def pattern(durations, rate_factor=1.0, size=0.1):
    """Merge one fragment with 1 s to spare in each interval, and return a D for each damped merge."""
    damper, _ = new_damper(rate_factor)
    marks = ""
    for number, seconds in enumerate(durations, 1):
        damping = damper.begin_merge(0, [update(damper.rate_factor)], 24 * number, interval=24, num_learners=4)
        damper.end_merge(0, MergeMeasures(size * damper.rate_factor, seconds), STEP_SECONDS, link_interval=0)
        marks += "D" if damping else "."
    return marks


@pytest.mark.parametrize(
    ("updates", "expected"),
    [
        pytest.param([update(1), update(1)], None, id="nobody followed the schedule"),
        pytest.param([update(0.5, tokens=9 * 24), update(1)], 0.625, id="nine times the batch counts three times"),
        pytest.param([update(0.5, steps=72, tokens=72), update(1)], 0.625, id="three times the steps"),
        pytest.param([update(0.5), update(1, diverged_at=0)], 0.5, id="a diverged model takes no outer step"),
        pytest.param([update(0.5, diverged_at=0)], None, id="only a diverged model"),
        pytest.param([update(1e-9)], 0.5, id="a factor that no schedule has"),
    ],
)
def test_merge_weights_the_factors_as_it_weights_the_updates(updates, expected):
    damper, _ = new_damper(rate_factor=0.5)
    damping = damper.begin_merge(0, updates, 24, interval=24, num_learners=4)
    assert (damping and damping.rate_factor) == expected


@pytest.mark.parametrize(("min_rate", "max_rate", "rate_share"), [(0.2, 0.4, 0.3), (1, 25, 1), (1e-12, 1e-12, 0)])
def test_merge_states_the_share_of_the_peak_rate(min_rate, max_rate, rate_share):
    damper, _ = new_damper(is_from_scratch=True)
    updates = [update(1, min_rate=min_rate, max_rate=max_rate)] * 2
    assert damper.begin_merge(0, updates, 24, interval=24, num_learners=4).rate_share == rate_share


@pytest.mark.parametrize(("third_speed", "rate_factor"), [(0.25, 1), (1, 0.667)])
def test_slow_third_learner_does_not_lower_the_rate_of_a_pair(third_speed, rate_factor):
    damper, _ = new_damper(0.5, speeds=(1, 1, third_speed), is_from_scratch=True)
    assert damper.rate_factor == rate_factor


@pytest.mark.parametrize(("rate_factor", "is_shown"), [(0.5, True), (1.0, False)])
def test_obstacle_ends_damping_at_once_and_is_shown_only_if_updates_are_large(rate_factor, is_shown):
    damper, member = new_damper(rate_factor)
    damper.record_obstacle(member, DampingObstacle.NEW_HOOKS)
    assert (damper.rate_factor, damper.obstacle) == (1, DampingObstacle.NEW_HOOKS if is_shown else None)
    damper.record_obstacle(member, None)
    assert (damper.rate_factor, damper.obstacle) == (rate_factor, None)


@pytest.mark.parametrize(
    ("durations", "expected"),
    [([1.06] * 6, ".DDDDD"), ([1.07] * 6, "......"), ([0.2] + [1.73] * 5, ".DDDDD"), ([0.2] + [1.74] * 5, ".D....")],
)
def test_steady_load_does_not_switch_damping_back_and_forth(durations, expected):
    assert pattern(durations) == expected


def test_moderate_damping_survives_a_resume_and_a_busy_period():
    assert pattern([0.1, 5, 5, 5, 0.1, 0.1, 0.1], rate_factor=0.707, size=0.045) == "DD...DD"


@pytest.mark.parametrize(
    ("whole_seconds", "expected"),
    [
        (0.09, (1, 2.16)),
        (0.99, (1, 23.76)),
        (1.08, (2, 14.4)),
        (1.89, (4, 15.12)),
        (2.97, (4, 23.76)),
        (3.96, (4, 31.68)),
        (4.05, None),
    ],
)
def test_interval_grows_before_blocks_shrink_and_a_very_slow_syncer_does_not_damp(whole_seconds, expected):
    times = [MergeTime(0.0, whole_seconds, block_rows=2048)]
    plan = plan_whitening(SyncerConfig(num_fragments=1), times, 2048, STEP_SECONDS)
    assert plan == (expected and pytest.approx(expected))


@pytest.mark.parametrize(("width", "expected"), [(32, (1, 0)), (33, None)])
def test_whitening_of_narrow_matrices_needs_no_additional_time(width, expected):
    assert plan_whitening(SyncerConfig(num_fragments=1), [MergeTime(9, 9)], width, STEP_SECONDS) == expected


def test_slow_links_and_shards_leave_more_time():
    def num_blocks(link_interval=0, **settings):
        times = [MergeTime(0.2, 0.7, block_rows=2048)]
        config = SyncerConfig(num_fragments=2, **settings)
        return plan_whitening(config, times, 2048, STEP_SECONDS, link_interval).num_blocks

    assert (num_blocks(), num_blocks(link_interval=48), num_blocks(syncer_shards=2)) == (4, 1, 1)


@pytest.mark.parametrize(("merge_seconds", "num_blocks"), [(4.9, 1), (5.1, 2)])
def test_merge_takes_at_most_half_of_the_link_timeout_however_long_a_step_is(merge_seconds, num_blocks):
    times = [MergeTime(0.0, merge_seconds, block_rows=2048)]
    assert plan_whitening(SyncerConfig(num_fragments=1), times, 2048, step_seconds=60).num_blocks == num_blocks


def test_one_slow_merge_changes_nothing():
    times = [MergeTime(0.001, 0.01, block_rows=768)] * 3
    config = SyncerConfig(num_fragments=4)
    assert plan_whitening(config, [*times, MergeTime(1, 9)], 768, 0.025) == plan_whitening(config, times, 768, 0.025)


def test_resumed_run_begins_with_the_fastest_blocks_and_limits_the_interval_only_while_it_damps():
    damper, member = new_damper(rate_factor=0.5, width=2048)
    assert damper.begin_merge(0, [update(0.5)], 24, interval=24, num_learners=4).block_rows == 512
    damper.end_merge(0, MergeMeasures(0.1, merge_seconds=0.1), STEP_SECONDS, link_interval=0)
    assert damper.begin_merge(0, [update(0.5)], 48, interval=24, num_learners=4).block_rows == 2048
    assert damper.min_interval == pytest.approx(24 * 0.3)
    damper.record_obstacle(member, DampingObstacle.NEW_HOOKS)
    assert damper.min_interval == 0


def test_launcher_passes_on_the_setting_that_turns_damping_off():
    assert minimal_settings(SyncerConfig(outer_boost=1.0)) == {"outer_boost": 1.0}
