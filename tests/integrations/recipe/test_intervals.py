"""Tests the intervals of a learner whose own count is ahead of the run."""

from types import SimpleNamespace

import pytest

from hf_diloco.integrations.trainer.intervals import Intervals
from hf_diloco.protocol.learner.position import Position

pytestmark = pytest.mark.fast

DUE = {"should_log": True, "should_evaluate": True, "should_save": True}


class LaggingPosition:
    shares_steps, num_run_steps, run_step = True, 72, 0
    named_step = Position.named_step


def trainer_at(step):
    args = SimpleNamespace(logging_strategy="steps", eval_strategy="steps", save_strategy="steps", eval_delay=0)
    state = SimpleNamespace(global_step=step, logging_steps=24, eval_steps=24, save_steps=24)
    return SimpleNamespace(args=args, state=state)


def test_evaluation_and_checkpoint_of_the_last_step_wait_for_the_final_model():
    position = LaggingPosition()
    intervals, flags = Intervals(position, 0, 0), {}
    for step in range(1, 74):
        position.run_step = step - 1
        if corrections := intervals.corrections(trainer_at(step), 0):
            flags[step] = corrections
    assert flags == {24: DUE, 48: DUE, 72: DUE | {"should_evaluate": False, "should_save": False}}


@pytest.mark.parametrize(
    ("checkpoint_step", "run_step", "expected"),
    [(0, 23, DUE), (0, 24, {}), (24, 23, {})],
    ids=["neither has reached it", "the run has reached it", "the checkpoint has reached it"],
)
def test_restart_skips_only_an_interval_that_has_ended(checkpoint_step, run_step, expected):
    position = LaggingPosition()
    position.run_step = run_step
    num_to_skip = 25 - checkpoint_step
    intervals = Intervals(position, checkpoint_step, num_to_skip)
    position.run_step += 1
    assert intervals.corrections(trainer_at(checkpoint_step + 1), num_to_skip) == expected
