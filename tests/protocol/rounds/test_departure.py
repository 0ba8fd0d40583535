"""A learner that leaves gives up each wait at its deadline, and no sooner."""

import pytest
from rounds_learner import make_hello

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.departure import Conditions, Departure
from hf_diloco.protocol.learner.life_cycle import Leaving
from hf_diloco.protocol.learner.local_fragment import LocalFragment
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.protocol.pace import Clock

pytestmark = pytest.mark.fast


class Preempted:
    """A learner with one unmerged step, which may drain until 10 s and send until 24 s."""

    def __init__(self):
        self.state = LearnerState(0, make_hello("a"), Clock())
        self.state.link_up()
        self.state.fragments = [LocalFragment(0)]
        self.state.step(None, 0.0)
        self.state.record_executed(1, 1, [])
        self.departure = Departure(self.state, stall_seconds=60)
        self.departure.drain("preempted", now=0, seconds=10, send_seconds=24, patience_seconds=10)

    def stage_at(self, now, *, is_signalled=True, is_uploading=True):
        self.departure.poll(Conditions(now, is_signalled, is_uploading))
        return self.state.leaving


@pytest.mark.parametrize(("is_uploading", "gives_up_at"), [(True, 24), (False, 20)])
def test_wait_after_the_checkpoint_lasts_while_updates_move(is_uploading, gives_up_at):
    learner = Preempted()
    assert learner.stage_at(9.9) is Leaving.DRAINING
    assert learner.stage_at(10) is Leaving.SAVING
    learner.departure.leave(learner.departure.goodbye, until=12)
    assert learner.stage_at(gives_up_at - 0.1, is_uploading=is_uploading) is Leaving.MERGING
    assert learner.stage_at(gives_up_at, is_uploading=is_uploading) is Leaving.UPLOADING
    assert learner.stage_at(gives_up_at) is Leaving.CLOSING
    assert not learner.departure.has_sent_all


def test_time_of_a_stopped_run_counts_only_from_a_signal():
    learner = Preempted()
    learner.state.handle(ms.Suspend(seconds=1000), 0.0)
    assert learner.stage_at(500, is_signalled=False) is Leaving.DRAINING
    assert learner.stage_at(509.9) is Leaving.DRAINING
    assert learner.stage_at(510) is Leaving.SAVING


def test_merge_of_the_last_step_ends_the_wait():
    learner = Preempted()
    assert learner.stage_at(1) is Leaving.DRAINING
    learner.state.fragments[0].accounted_steps = 1
    assert learner.stage_at(2) is Leaving.SAVING
    assert learner.departure.has_sent_all
