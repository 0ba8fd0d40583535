"""Tests how damping follows the time that merges take. tests/simulate/test_damping.py has whole runs."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from rounds_learner import make_hello

from hf_diloco import SyncerConfig
from hf_diloco.core.given_settings import minimal_settings
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.protocol.syncer.damper import Damper
from hf_diloco.protocol.syncer.damping_control import MergeMeasures

pytestmark = pytest.mark.fast


def new_damper(rate_factor=1.0):
    member = SimpleNamespace()
    members = SimpleNamespace(work=SimpleNamespace(num_learners=4), values=list, connected=lambda: [member])
    damper = Damper(SyncerConfig(num_fragments=1), members, 0, rate_factor)
    damper.introduce(member, replace(make_hello("a"), shapes=[("weight", (64, 64))], step=StepSpec(is_scalable=True)))
    return damper, member


def update(rate_factor, steps=24, tokens=24, diverged_at=None):
    return SimpleNamespace(rate_factor=rate_factor, steps=steps, tokens=tokens, diverged_at=diverged_at)


def pattern(durations, rate_factor=1.0, size=0.1):
    """Merge one fragment with a budget of 1 s, and return a D for each damped merge."""
    damper, _ = new_damper(rate_factor)
    marks = ""
    for number, seconds in enumerate(durations, 1):
        damping = damper.begin_merge(0, [update(damper.rate_factor)], 24 * number, interval=24, step_seconds=1.0)
        damper.end_merge(0, MergeMeasures(size * damper.rate_factor, seconds))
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
    damping = damper.begin_merge(0, updates, 24, interval=24, step_seconds=1.0)
    assert (damping and damping.rate_factor) == expected


@pytest.mark.parametrize(("rate_factor", "is_shown"), [(0.5, True), (1.0, False)])
def test_obstacle_ends_damping_at_once_and_is_shown_only_if_updates_are_large(rate_factor, is_shown):
    damper, member = new_damper(rate_factor)
    damper.record_obstacle(member, DampingObstacle.NEW_HOOKS)
    assert (damper.rate_factor, damper.obstacle) == (1, DampingObstacle.NEW_HOOKS if is_shown else None)
    damper.record_obstacle(member, None)
    assert (damper.rate_factor, damper.obstacle) == (rate_factor, None)


@pytest.mark.parametrize(
    ("durations", "expected"),
    [([0.2] * 6, ".DDDDD"), ([0.3] * 6, "......"), ([0.2] + [1.9] * 5, ".DDDDD"), ([0.2] + [2.1] * 5, ".DD...")],
)
def test_steady_load_does_not_switch_damping_back_and_forth(durations, expected):
    assert pattern(durations) == expected


def test_moderate_damping_survives_a_resume_and_a_busy_period():
    assert pattern([0.1, 5, 5, 5, 0.1, 0.1, 0.1], rate_factor=0.707, size=0.045) == "DDD..DD"


def test_launcher_passes_on_the_setting_that_turns_damping_off():
    assert minimal_settings(SyncerConfig(outer_boost=1.0)) == {"outer_boost": 1.0}
