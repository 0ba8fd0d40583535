"""Tests that an update has the damping factor and the rates of exactly the steps that it holds."""

from dataclasses import replace

import pytest
from rounds_learner import make_hello

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.damping_obstacle import DampingObstacle
from hf_diloco.protocol.learner.counters import StepRate
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.protocol.pace import Clock

pytestmark = pytest.mark.fast

WELCOME = ms.Welcome(
    incarnation=1,
    num_fragments=1,
    sync_every=4,
    outer_step=0,
    total_steps=99,
    on_arrival="carry",
    wire_format="fp32",
    expected_learners=1,
    start_timeout_seconds=1.0,
)


class Learner:
    """A learner with one fragment, which counts each step ``lag`` boundaries late."""

    def __init__(self, lag=0, **hello):
        self.state = LearnerState(0, replace(make_hello("a"), **hello), Clock())
        self._lag, self._number = lag, 0
        self.state.link_up()
        self.state.handle(WELCOME, 0.0)
        self._boundary()

    def _boundary(self):
        return self.state.record_executed(0, 0, [(operation, None) for operation in self.state.plan(9, 0.0)])

    def train(self, *factors, mean_rate=1.0):
        for factor in factors:
            self.state.step(None, 0.0, StepRate(damping_factor=factor, mean_rate=mean_rate))
            if self.state.counters.num_ended_steps - self.state.counters.steps > self._lag:
                self.state.record_executed(1, 10, [])

    def answer(self):
        self._number += 1
        self.state.handle(ms.Ask(round=ms.RoundId(1, self._number), fragment_index=0), 0.0)
        (cut,) = self._boundary()
        return self.state.encoded(cut, "payload").update

    def receive(self, *merged):
        self._number += 1
        publication = ms.Publication(
            fragment_index=0,
            version=ms.Version(1, self._number),
            base=None,
            merged_updates=tuple((0, update.update_id) for update in merged),
            closed_round=None,
        )
        self.state.decoded(self.state.handle(publication, 0.0), "value", "correction")
        self._boundary()


@pytest.fixture
def learner():
    learner = Learner()
    learner.receive()
    return learner


def test_steps_during_a_merge_belong_to_the_next_update(learner):
    learner.train(1, 0.5)
    first = learner.answer()
    learner.train(0.5)
    learner.receive(first)
    learner.train(0.5, 0.8)
    assert (first.rate_factor, learner.answer().rate_factor) == pytest.approx((0.75, 0.6))


def test_update_has_the_rates_of_its_own_steps(learner):
    found = []
    for rates in ([0.1, 0.1], [0.1, 1.0, 0.5], [0.5]):
        for rate in rates:
            learner.train(1, mean_rate=rate)
        update = learner.answer()
        found.append((update.min_rate, update.max_rate))
        learner.receive(update)
    assert found == [(0.1, 0.1), (0.1, 1.0), (0.5, 0.5)]


@pytest.mark.parametrize("fate", ["late", "rejected", "disconnected"])
def test_unmerged_steps_keep_their_factor(learner, fate):
    learner.train(0.5, 0.5, 0.5)
    update = learner.answer()
    if fate == "late":
        learner.state.handle(ms.RoundClosed(round=update.round, fragment_index=0), 0.0)
    elif fate == "rejected":
        learner.state.handle(ms.UpdateRefused(round=update.round, fragment_index=0, reason="", start_over=False), 0.0)
    else:
        learner.state.link_down(0.0)
        learner.state.link_up()
    learner.train(1)
    learner.receive()
    assert learner.answer().rate_factor == 0.625


def test_discarded_steps_do_not_count(learner):
    learner.train(0.5, 0.5)
    learner.state.handle(
        ms.UpdateRefused(round=learner.answer().round, fragment_index=0, reason="", start_over=True), 0
    )
    learner.receive()
    learner.train(1, 0.8)
    assert learner.answer().rate_factor == pytest.approx(0.9)


def test_step_that_is_counted_late_keeps_its_own_factor():
    learner = Learner(lag=1)
    learner.receive()
    learner.train(1, 1, 0.5)
    first = learner.answer()
    learner.receive(first)
    learner.train(1)
    assert (first.rate_factor, learner.answer().rate_factor) == (1, 0.5)


def test_checkpoint_keeps_the_factor_of_its_unmerged_steps(learner):
    learner.train(0.6, 0.6)
    merged = learner.answer()  # The learner does not hear of this merge.
    learner.state.link_down(0.0)
    learner.train(0.5, 0.5, 0.5)
    saved = learner.state.saved_work()
    resumed = Learner(saved_work=saved)
    resumed.state.handle(ms.CheckpointAhead(accounted=(saved.accounted(0, merged.update_id),)), 0.0)
    resumed.receive()
    resumed.train(1)
    update = resumed.answer()
    assert (update.steps, update.rate_factor) == (4, pytest.approx(0.625))


def test_obstacle_is_reported_and_repeated_on_a_new_connection(learner):
    learner.state.step(None, 0.0, StepRate(damping_obstacle=DampingObstacle.NEW_HOOKS))
    assert learner.state.report().damping_obstacle is DampingObstacle.NEW_HOOKS
    assert learner.state.link_up().damping_obstacle is DampingObstacle.NEW_HOOKS
    assert Learner(damping_obstacle=DampingObstacle.OFFLOAD).state.report().damping_obstacle is DampingObstacle.OFFLOAD
