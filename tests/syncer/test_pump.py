"""Tests for queueing learner events while the coordinator waits for a shard."""

from collections import deque
from unittest.mock import Mock, call

import pytest

from hf_diloco.links.base import LinkDown, LinkUp, Received
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.data_records import StepData
from hf_diloco.syncer.guarded_links import GuardedLinks
from hf_diloco.syncer.pump import EventPump

pytestmark = pytest.mark.fast

STOP = ms.Stop(reason="the run has ended")


def wait_through(events):
    """Send events to a waiting `EventPump`, and return it with its links."""
    pending = deque(events)
    links = GuardedLinks(Mock(receive=lambda _timeout: pending.popleft() if pending else None))
    pump = EventPump(links, Mock(), lambda: None)
    pump.wait(lambda: not pending)
    return pump, links


def after_wait(events):
    """Return the events that an `EventPump` delivers after a wait."""
    pump, _ = wait_through(events)
    return list(iter(lambda: pump.receive(0.0), None))


def progress(step, learner_id=0):
    return Received(learner_id, ms.Progress(global_step=step, steps=step, tokens=8 * step, step_seconds=1.0))


def data(steps, learner_id=0, kind=ms.DataReport, **fields):
    records = tuple(StepData(step, ((step, step + 1),)) for step in steps)
    return Received(learner_id, kind(first_record=steps[0], steps=records, **fields))


def test_progress_reports_are_coalesced():
    events = [
        event
        for step in range(1000)
        for learner_id in (0, 1)
        for event in (data([step], learner_id, epoch_ends=(7,) * (step == 7)), progress(step, learner_id))
    ]
    assert after_wait(events) == [
        data(range(1000), 0, epoch_ends=(7,)),
        progress(999, 0),
        data(range(1000), 1, epoch_ends=(7,)),
        progress(999, 1),
    ]


def test_heartbeats_are_coalesced_without_losing_the_start_of_an_evaluation():
    events = [one for step in range(9) for one in (Received(0, ms.Alive(begins_evaluation=step == 3)), progress(step))]
    assert after_wait(events) == [Received(0, ms.Alive(begins_evaluation=True)), progress(8)]


@pytest.mark.parametrize(
    "events",
    [
        [data([0]), data([2])],
        [data([0], held=()), data([1])],
        [data([0], is_settled=True), data([1])],
        [data([0]), data([1], kind=ms.DataRequest, number=1, num_wanted=8), data([2])],
        [data([0]), Received(0, ms.Leaving(reason="preempted")), data([1])],
        [progress(1), LinkDown(0, "timeout"), progress(2)],
    ],
    ids=["gap", "returned-lease", "settled", "request", "other-message", "reconnect"],
)
def test_events_that_cannot_be_coalesced_are_unchanged(events):
    assert after_wait(events) == events


@pytest.mark.parametrize("num_reconnects", [1, 2])
def test_answers_for_an_ended_connection_do_not_reach_the_next_one(num_reconnects):
    events = [progress(1), LinkDown(0, "timeout"), LinkUp(0)] * num_reconnects
    pump, links = wait_through(events)
    for event in events:
        links.send([0, 1], STOP)
        links.drop(0, "an invalid message")
        assert pump.receive(0.0) == event
    assert links.wrapped.send.call_args_list == [call([1], STOP, None)] * len(events)
    links.wrapped.drop.assert_not_called()

    links.send([0, 1], STOP)
    links.drop(0, "an invalid message")
    links.wrapped.send.assert_called_with([0, 1], STOP, None)
    links.wrapped.drop.assert_called_once_with(0, "an invalid message")
