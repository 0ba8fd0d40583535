"""Tests the intervals of a learner whose own count is one step ahead of the run."""

from types import SimpleNamespace

import pytest

from hf_diloco.integrations.trainer.intervals import Intervals
from hf_diloco.protocol.learner.position import Position

pytestmark = pytest.mark.fast


class LaggingPosition:
    shares_steps, num_run_steps, run_step = True, 72, 0
    named_step = Position.named_step


def test_evaluation_and_checkpoint_of_the_last_step_wait_for_the_final_model():
    args = SimpleNamespace(logging_strategy="steps", eval_strategy="steps", save_strategy="steps", eval_delay=0)
    state = SimpleNamespace(logging_steps=24, eval_steps=24, save_steps=24)
    position = LaggingPosition()
    intervals, flags = Intervals(position, 0), {}
    for step in range(1, 74):
        state.global_step, position.run_step = step, step - 1
        if corrections := intervals.corrections(SimpleNamespace(args=args, state=state), 0):
            flags[step] = corrections
    due = {"should_log": True, "should_evaluate": True, "should_save": True}
    assert flags == {24: due, 48: due, 72: due | {"should_evaluate": False, "should_save": False}}
