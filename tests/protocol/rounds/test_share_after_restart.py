"""Tests for the share of a merge that a diverged learner receives."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from rounds_by_hand import at_first_round, finish_round, make_update

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Applied, Version
from hf_diloco.protocol.syncer.membership.member_states import Event
from hf_diloco.protocol.syncer.membership.members import HeldFragment, Member, Members
from hf_diloco.protocol.syncer.merging.open_rounds import MergeRound
from hf_diloco.protocol.syncer.merging.shares import WorkShares

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(("num_left", "share"), [(0, 1.0), (1, 0.75), (2, 0.75)])
def test_restarted_syncer_counts_the_steps_of_learners_that_have_left(num_left, share):
    config = SyncerConfig(num_fragments=1)
    members = Members(config)
    for learner_id in range(1 + num_left):
        members[learner_id] = Member(learner_id, "a", [HeldFragment()])
        if learner_id > 0:
            members[learner_id].transition(Event.LEAVES)
    update = SimpleNamespace(fragment_index=0, diverged_at=10, steps=60, tokens=120)
    assert WorkShares(config, members, [Version(1, 30)]).of_merge({0: update})[-1] == share


def test_late_acknowledgement_does_not_hide_the_merges_that_a_learner_lacks():
    syncer, round = at_first_round(2, max_grace_seconds=0)
    syncer.answer(0, round).merge_all().acknowledge(0)
    syncer.step(0, 8)
    finish_round(syncer, 0, [0], steps=4)
    syncer.acknowledge(1, fragment=0)  # the first of the two merges
    syncer.send(1, Applied(fragment_index=0, version=syncer.rounds.current[0], digest="", keeps_local=True))
    syncer.step(1, 12)
    update = make_update(syncer.open_round(0), 0, "diverged", 12, syncer.rounds.current[0])
    (merge,) = syncer.send(1, replace(update, diverged_at=4)).got(MergeRound)
    assert merge.shares.diverged_share == 12 / (12 + 4)
