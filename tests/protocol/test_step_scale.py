"""Tests for the conversion of global steps into the recipe's steps."""

import random

import pytest

from hf_diloco.protocol.step_scale import StepScale

pytestmark = pytest.mark.fast


def test_scale_follows_a_changing_run_and_never_renames_a_past_step():
    scale, step, names, rng = StepScale(), 0.0, [], random.Random(0)
    for outer_step in range(30_000):
        growth = 2.0 if outer_step < 10_000 else 0.5
        names.append(scale.step(outer_step))
        assert names[-1] == pytest.approx(step, abs=5, rel=0.001)
        scale = scale.following(outer_step, round(step), growth)
        step += growth * rng.uniform(0.9, 1.16)
    assert names == [scale.step(outer_step) for outer_step in range(30_000)]
    assert len(scale.segments) < 100


def test_scale_is_exact_where_a_run_stops():
    scale = StepScale().following(10, 20, 2.0)
    stopped = scale.ending(50, 101)
    assert (scale.step(50), stopped.step(50), stopped.step(49)) == (100, 101, 98)
