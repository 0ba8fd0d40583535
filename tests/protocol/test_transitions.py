"""The tables of states reject our own mistakes, and have an answer for whatever a peer sends."""

import pytest

from hf_diloco.protocol.learner.life_cycle import STAGE_TRANSITIONS, Stage, StageEvent
from hf_diloco.protocol.syncer.ending.stages import RUN_TRANSITIONS, RunEvent, RunPhase
from hf_diloco.protocol.syncer.membership import member_states as states
from hf_diloco.protocol.syncer.membership.member_states import Event
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.protocol.transitions import next_state

pytestmark = pytest.mark.fast

TABLES = {
    states.Connection: states.CONNECTION_TRANSITIONS,
    states.Instruction: states.INSTRUCTION_TRANSITIONS,
    states.Activity: states.ACTIVITY_TRANSITIONS,
    Stage: STAGE_TRANSITIONS,
}
DECISIONS = {Event.START_SENT, Event.SPARED, Event.NEEDED, Event.STOP_SENT, Event.RELEASE_SENT, Event.FALLS_SHORT}


def test_every_event_is_in_a_table():
    assert {event for table in TABLES.values() for event in table} == {*Event, *StageEvent}


@pytest.mark.parametrize("kind", TABLES)
def test_events_from_a_peer_are_listed_for_every_state(kind):
    for event in TABLES[kind].keys() - DECISIONS:
        assert set(TABLES[kind][event]) == set(kind), event


def test_unlisted_event_is_an_error():
    with pytest.raises(AssertionError, match=r"STOP_SENT is not allowed in Instruction\.WAIT"):
        Member(0, "a", []).transition(Event.STOP_SENT)
    with pytest.raises(AssertionError, match="LAST_ROUND_MERGED"):
        next_state(RUN_TRANSITIONS, RunPhase.TRAINING, RunEvent.LAST_ROUND_MERGED)
