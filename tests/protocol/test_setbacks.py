"""Tests when lost work stops a run."""

import pytest

from hf_diloco.protocol.syncer.faults.setbacks import Setbacks
from hf_diloco.storage import events
from hf_diloco.storage.saved_run import History

pytestmark = pytest.mark.fast

SYNC_EVERY = 10


def after_resets(num_resets, num_steps, learner_ids=(0,), num_merged_steps=0.0):
    setbacks = Setbacks()
    for outer_step in range(num_resets):
        setbacks = setbacks.after_progress(num_merged_steps)
        for learner_id in learner_ids:
            setbacks = setbacks.after_reset(learner_id, num_steps, 50 + outer_step)
    return setbacks


@pytest.mark.parametrize("num_learners", [1, 32])
@pytest.mark.parametrize(
    ("num_resets", "num_steps", "stops"), [(8, 10, True), (7, 1000, False), (80, 1, True), (79, 1, False)]
)
def test_run_stops_after_enough_resets_and_lost_steps_of_each_learner(num_learners, num_resets, num_steps, stops):
    setbacks = after_resets(num_resets, num_steps, range(num_learners))
    assert setbacks.is_hopeless(set(range(num_learners)), SYNC_EVERY) == stops
    assert setbacks.first_step == 50


@pytest.mark.parametrize(("num_merged_steps", "stops"), [(1.0, False), (0.9, True)])
def test_run_goes_on_while_a_tenth_of_its_steps_is_merged(num_merged_steps, stops):
    assert after_resets(1000, 9, num_merged_steps=num_merged_steps).is_hopeless({0}, SYNC_EVERY) == stops


def test_faulty_learner_does_not_stop_a_healthy_one_however_slow_that_is():
    assert not after_resets(1000, 10).is_hopeless({0, 1}, SYNC_EVERY)


def test_earlier_progress_is_no_credit():
    setbacks = Setbacks().after_progress(1e6)
    for learner_id in range(8):  # The learner returns under new ids.
        setbacks = setbacks.after_reset(learner_id, SYNC_EVERY, 0)
    assert setbacks.is_hopeless({7}, SYNC_EVERY)


def test_only_a_syncer_that_has_reported_the_divergence_lets_the_count_begin_again():
    counting = after_resets(8, 10)
    stopping = counting._replace(stop_reason="it contains NaN")
    for setbacks, after_stop in [(counting, counting), (stopping, Setbacks())]:
        tape = [events.to_line(events.SetBack(setbacks=setbacks)), events.Start(incarnation=2)]
        assert History().read(tape).setbacks == setbacks
        assert History().read([*tape, events.Finish(stopped=True)]).setbacks == after_stop
