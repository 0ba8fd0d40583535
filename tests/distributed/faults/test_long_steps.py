"""Tests for a preemption in the middle of a step that is too long to complete."""

from pathlib import Path

import pytest
from processes import TWO_RANKS
from train_long_steps import ACCUMULATION, NUM_COMPLETED_STEPS, NUM_EXAMPLES

pytestmark = [pytest.mark.distributed, pytest.mark.long]


# The signal arrives in the second batch. In a step, two ranks need one more batch to agree.
@pytest.mark.parametrize(
    ("api", "num_ranks", "num_abandoned"),
    [
        ("trainer", 1, 2),
        ("trainer", 2, 3),
        ("evaluation", 2, 2),
        ("attached", 1, 2),
        ("attached", 2, 3),
        ("explicit", 2, 3),
    ],
)
def test_step_is_abandoned_and_its_data_is_trained_later(start_run, api, num_ranks, num_abandoned):
    run = start_run(script=Path(__file__).parents[1] / "train_long_steps.py", num_fragments=2, sync_every=100)

    def examples_by_rank(name, *, preempt):
        learner = run.start_learner(0, name=name, launcher=TWO_RANKS if num_ranks > 1 else (), api=api, preempt=preempt)
        assert learner.wait() == 0, learner.tail()
        return [list(map(int, path.read_text().split())) for path in run.path.glob(f"{name}.*.read")]

    before = examples_by_rank("preempted", preempt=1)
    num_completed = NUM_COMPLETED_STEPS * ACCUMULATION
    assert list(map(len, before)) == [num_completed + num_abandoned] * num_ranks
    merged = [(one["steps"], one["tokens"]) for line in run.rounds() for one in line["participants"]]
    assert merged == [(NUM_COMPLETED_STEPS, num_completed * num_ranks)] * 2

    after = examples_by_rank("resumed", preempt=0)
    trained = [number for numbers in (*(read[:num_completed] for read in before), *after) for number in numbers]
    assert sorted(trained) == list(range(NUM_EXAMPLES))
    assert f"{NUM_EXAMPLES // ACCUMULATION // num_ranks} optimizer steps in total" in run.learners[0].tail()
    assert run.syncer.wait() == 0
    assert [line["preempted"] for line in run.tape() if line["kind"] == "leave"] == [True, False]
