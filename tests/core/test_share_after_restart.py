"""Tests for the share of a merge that a diverged learner receives."""

from types import SimpleNamespace

import pytest

from hf_diloco.core.members import HeldFragment, Member, Members
from hf_diloco.core.messages import Version
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.core.shares import WorkShares

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(("num_left", "share"), [(0, 1.0), (1, 0.75), (2, 0.75)])
def test_restarted_syncer_counts_the_steps_of_learners_that_have_left(num_left, share):
    config = SyncerConfig(num_fragments=1)
    members = Members(config)
    for learner_id in range(1 + num_left):
        members[learner_id] = Member(learner_id, "a", [HeldFragment()], left=learner_id > 0)
    update = SimpleNamespace(fragment_index=0, diverged_at=10, steps=60, tokens=120)
    assert WorkShares(config, members, [Version(1, 30)]).of_merge({0: update}, 0.0)[-1] == share
