"""Tests that a run of a loop's steps follows the learner whose own steps have taken it furthest."""

from types import SimpleNamespace

import pytest

from hf_diloco.protocol.length import Count, LoopSteps, WorkDone
from hf_diloco.protocol.syncer.progress.clock_drift import ClockDrift

pytestmark = pytest.mark.fast


class Run:
    def __init__(self):
        self.working = [SimpleNamespace(learner_id=who, steps=0, global_step=0) for who in range(2)]
        self.drift = ClockDrift(self)
        self.outer_step = 0

    def train(self, *counts):
        """Take steps between two merges, and return the position of the run."""
        merged_at = self.outer_step
        for member, count in zip(self.working, counts, strict=True):
            member.steps += count
            member.global_step = merged_at + count
            self.outer_step = max(self.outer_step, member.global_step)
            self.drift.record(member, self.outer_step)
        done = WorkDone(self.outer_step, examples=Count(1000), drift_steps=self.drift.num_steps)
        return LoopSteps(100, 1).reached(done)


def test_learners_that_take_turns_at_being_the_fastest_do_not_shorten_the_run():
    run = Run()
    assert [run.train(*counts) for counts in [(3, 2), (2, 3)] * 2] == [3, 5, 8, 10]
    assert run.outer_step == 12


def test_slow_learner_continues_from_where_the_fastest_has_left():
    run = Run()
    assert run.train(30, 5) == 30
    del run.working[0]
    assert run.train(2) == 32


def test_restarted_learner_continues_from_the_position_of_the_run():
    run = Run()
    run.train(30, 5)
    run.working[0].steps = 0
    run.drift.forget(0)
    assert run.train(6, 1) == 36


def test_run_from_a_checkpoint_begins_at_its_step():
    assert LoopSteps(71, 8, first_step=59).reached(WorkDone()) == 59
