"""Tests that machines which are replaced under new ids do not make a run count more learners."""

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.length import Count, Tokens, WorkDone
from hf_diloco.protocol.syncer.membership.roster import Recovered
from hf_diloco.protocol.syncer.rounds import Rounds

pytestmark = pytest.mark.fast

HELLO = ms.Hello(
    incarnation="a", host="", shapes=(("weight", (4, 4)),), constants_digest="", total_steps=10, num_shards=None,
    library_version="", global_step=0, held=(),
)  # fmt: skip


def resumed_pair(**settings):
    """Return a resumed run of learners 1 and 2, one of which has replaced learner 0."""
    recovered = Recovered(
        held=[ms.Version(1, 5)],
        merged=[{}],
        known_learners=[0, 1, 2],
        gone_learners=[],
        started=True,
        replaced_learners=[0],
    )
    return Rounds(SyncerConfig(num_fragments=1, **settings), incarnation=2, recovered=recovered)


def test_fleet_grows_only_when_more_learners_are_connected_at_once():
    rounds = resumed_pair()
    assert rounds.members.work.num_learners == 2
    for learner_id, fleet in [(3, {2, 3}), (1, {1, 3}), (2, {1, 2, 3})]:
        rounds.handle(learner_id, HELLO, 1.0)
        assert {member.learner_id for member in rounds.members.fleet} == fleet


def test_quorum_does_not_wait_for_a_replaced_learner():
    rounds = resumed_pair(min_quorum=2, expected_learners=2)
    rounds.handle(2, HELLO, 1.0)
    assert rounds.members.quorum() == 2
    rounds.handle(2, ms.Goodbye(reason="done", for_good=True), 2.0)
    assert rounds.members.quorum() == 1


def test_unmerged_tokens_from_before_a_restart_are_at_risk_until_they_are_written_off():
    rounds = resumed_pair(total_tokens=100, link_timeout_seconds=10)
    rounds.record_work(Tokens(100), WorkDone(tokens=Count(90).with_pending({0: 10, 1: 0})), 10)
    assert [member.learner_id for member in rounds.deliveries.at_risk(9.0)] == [0]
    rounds.tick(10.0)
    assert (rounds.deliveries.at_risk(10.0), rounds.workload.share()) == ([], 0.9)
