"""Tests for a learner whose run begins again before it has received any parameters."""

from dataclasses import replace

import pytest
from rounds_learner import make_hello

from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.local_fragment import AppliedVersion
from hf_diloco.protocol.learner.operations import OperationKind
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.protocol.pace import Clock
from hf_diloco.protocol.saved_work import SavedFragment, SavedWork, SentWork, Work
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast

WELCOME = ms.Welcome(
    incarnation=1,
    num_fragments=1,
    sync_every=4,
    outer_step=0,
    total_steps=9,
    on_arrival="carry",
    wire_format="fp32",
    expected_learners=1,
    start_timeout_seconds=1.0,
    run_key="new/0/9",
)


@pytest.fixture
def state():
    learner = LearnerState(0, replace(make_hello("a"), run_key="lost/0/9", resumed_at=5), Clock())
    learner.link_up()
    learner.handle(WELCOME, 0.0)
    assert planned(learner) == [OperationKind.WELCOME]
    return learner


def planned(state):
    return [operation.kind for operation in state.plan(1, 0.0)]


def reconnect(state):
    state.link_down(0.0)
    return state.link_up()


def test_learner_names_the_run_of_its_checkpoint_and_takes_the_new_settings(state):
    assert reconnect(state).run_key == "lost/0/9"
    state.handle(replace(WELCOME, run_key="newer/0/9"), 0.0)
    assert planned(state) == [OperationKind.WELCOME]


def test_learner_with_global_parameters_belongs_to_their_run_and_keeps_its_settings(state):
    state.fragments[0].applied = AppliedVersion(0, ms.Version(1, 0), "")
    assert reconnect(state).run_key == "new/0/9"
    state.handle(WELCOME, 0.0)
    assert planned(state) == []


def test_request_for_the_initial_values_ends_with_its_connection(state):
    state.handle(ms.SendValues(), 0.0)
    reconnect(state)
    assert planned(state) == []


def test_steps_of_a_checkpoint_are_not_added_to_the_progress_again():
    fragments = (SavedFragment(Work(), SentWork(), diverged_at=0),) * WELCOME.num_fragments
    saved = SavedWork("a", WELCOME.run_key, 10, Work(10, 20, 20), 0.0, 1.0, fragments)
    state = LearnerState(0, replace(make_hello("b"), saved_work=saved), Clock())
    state.link_up()
    state.handle(WELCOME, 0.0)
    state.handle(ms.CheckpointAhead(accounted=(Work(),) * WELCOME.num_fragments), 0.0)
    state.handle(ms.SetSchedule(schedule=Schedule(progress=0.25, progress_per_step=0.025), at_step=0), 0.0)
    assert state.counters.steps == 10
    assert state.plan_schedule(0).progress == 0.25


REQUEST = ms.NeedAuxiliary(digests=(("bias", ""), (OPTIMIZER_SUMMARY, "")))
SHARING_WELCOME = replace(WELCOME, shares_auxiliary=True)


def receive_auxiliary(state):
    state.fetch.begin(REQUEST)
    assert state.handle(SHARING_WELCOME, 0.0) == REQUEST
    for name, is_running in (("bias", False), (OPTIMIZER_SUMMARY, True)):
        state.fetch.receive(ms.SupplyAuxiliary(name=name, dtype="float32", shape=(1,), is_running=is_running), 1.0)


@pytest.mark.parametrize("is_answer_complete", [False, True])
def test_learner_without_global_parameters_fetches_the_auxiliary_state_again(state, is_answer_complete):
    receive_auxiliary(state)
    if is_answer_complete:
        state.handle(ms.Supplied(), 0.0)
    reconnect(state)
    assert state.handle(replace(SHARING_WELCOME, incarnation=2), 0.0) == REQUEST
    assert not state.fetch.is_complete

    # After a rollback to step 0, no tensor has changed, so the answer is empty.
    state.handle(ms.Supplied(), 0.0)
    assert state.fetch.take_values() == {}
    assert not state.fetch.differing


def test_learner_with_global_parameters_keeps_the_auxiliary_state(state):
    receive_auxiliary(state)
    state.handle(ms.Supplied(), 0.0)
    state.fragments[0].applied = AppliedVersion(0, ms.Version(1, 0), "")
    reconnect(state)
    assert state.handle(SHARING_WELCOME, 0.0) is None
    assert state.fetch.take_values().keys() == {"bias", OPTIMIZER_SUMMARY}
