"""Tests that the syncer's state does not grow with the learners that have departed."""

import pytest
from rounds_by_hand import FIRST, Syncer, at_first_round

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.membership.roster import RetireLearner

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("permanently", [False, True])
def test_departed_learners_are_retired_without_changing_the_quorum(permanently):
    syncer = Syncer(0, min_quorum=3, expected_learners=102).join(0).join(1)
    retired = []
    for who in range(100, 200):
        retired += syncer.join(who).lose(who, permanently).got(RetireLearner)
    assert retired == [RetireLearner(who) for who in range(100, 184)]
    assert len(syncer.rounds.members) == 18
    assert syncer.rounds.members.quorum() == (2 if permanently else 3)


def test_retired_learner_that_returns_is_told_of_its_merged_update():
    syncer, round_id = at_first_round(2)
    syncer.answer(0, round_id).answer(1, round_id, update_id="unconfirmed").lose(1).merge_all()
    syncer.tick(1.0)
    for who in range(100, 120):
        syncer.join(who).lose(who)
    assert 1 in syncer.rounds.members, "it may only have lost its connection"
    assert RetireLearner(1) in syncer.tick(4000.0).got(RetireLearner)
    first = syncer.join(1, held=(FIRST, FIRST)).got(ms.Publication)[0].message
    assert (first.fragment_index, first.merged_updates) == (0, ((1, "unconfirmed"),))
