"""Tests how damping follows the time that merges take. tests/simulate/test_damping.py has whole runs."""

from types import SimpleNamespace

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.core.given_settings import minimal_settings
from hf_diloco.protocol.schedule import StepSpec
from hf_diloco.protocol.syncer.damper import Damper, MergeMeasures

pytestmark = pytest.mark.fast


def pattern(durations, rate_factor=1.0, size=0.1):
    """Merge one fragment with a budget of 1 s, and return a D for each damped merge."""
    member = SimpleNamespace()
    members = SimpleNamespace(work=SimpleNamespace(num_learners=4), values=list, connected=lambda: [member])
    damper = Damper(SyncerConfig(num_fragments=1), members, 0, rate_factor)
    shapes, step = [("weight", (64, 64))], StepSpec(is_scalable=True)
    damper.introduce(member, SimpleNamespace(shapes=shapes, step=step, stands_for=0, training=None, adapters=()))
    marks = ""
    for number, seconds in enumerate(durations, 1):
        damping = damper.begin_merge(0, 24 * number, interval=24, step_seconds=1.0)
        damper.end_merge(0, 24 * number, MergeMeasures(size * damper.rate_factor, seconds))
        marks += "D" if damping else "."
    return marks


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
