"""Runs a few pairs: one for each fault that they are known to find, and some random ones."""

from dataclasses import replace

import pytest

from pairs.checks import problems_of, run_pair
from pairs.jobs import Job, Machine

pytestmark = pytest.mark.fast


def test_slow_machine_returns_the_examples_that_it_would_train_too_late():
    fast = Machine(step_seconds=1, num_examples=200)
    job = Job(unit="epochs", length=1, machines=(fast,), num_fragments=2)
    pair = run_pair(job, replace(fast, step_seconds=16, start_seconds=80))
    assert problems_of(pair) == [], pair
    assert pair.with_extra.merged[1] >= 4
    assert sum(pair.with_extra.trained) == 200
