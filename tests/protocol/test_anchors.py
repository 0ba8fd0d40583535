"""Tests which earlier versions of a fragment are kept for the distances of diverged learners."""

from types import SimpleNamespace

import pytest

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import NO_ROUND, Rebase, Version
from hf_diloco.protocol.syncer.membership.members import HeldFragment, Member, Members, Request
from hf_diloco.protocol.syncer.merging.anchors import Anchors

pytestmark = pytest.mark.fast

FIRST, SECOND, THIRD = (Version(1, step) for step in range(3))


class Fragment:
    """A fragment for which all learners were asked at its first version."""

    def __init__(self, num_learners):
        self.members = Members(SyncerConfig(num_fragments=1))
        for learner_id in range(num_learners):
            member = self.members[learner_id] = Member(learner_id, "a", [HeldFragment(FIRST)])
            member.requests[0] = Request(NO_ROUND, 0.0, 0, 0, 0.0, version=FIRST)
        self._current = [FIRST]
        self.anchors = Anchors(self.members, self._current)

    def merge(self, learner_id, anchor=FIRST, *, has_diverged=True):
        member = self.members[learner_id]
        member.requests.clear()
        update = SimpleNamespace(anchor=anchor, tokens=5, diverged_at=0)
        rebase = self.anchors.plan(0, {learner_id: update}, {learner_id} if has_diverged else ())
        member.fragments[0].merged_version = self._current[0] = Version(1, self._current[0].outer_step + 1)
        return rebase


def test_learners_with_the_same_anchor_share_one_copy():
    fragment = Fragment(32)
    first, *between, last = map(fragment.merge, range(32))
    assert first == Rebase((), (FIRST,))
    assert set(between) == {Rebase(((FIRST, 1.0),), (FIRST,))}
    assert last == Rebase(((FIRST, 1.0),), ())


def test_update_that_is_only_delayed_neither_outdates_a_distance_nor_is_corrected():
    fragment = Fragment(4)
    assert fragment.merge(0, has_diverged=False) is None
    assert fragment.merge(1) == Rebase((), (SECOND,))
    assert fragment.merge(2, has_diverged=False) == Rebase((), (SECOND,))
    assert fragment.merge(3) == Rebase(((SECOND, 1.0),), ())


def test_anchor_that_arrived_after_the_request_is_kept_while_the_learner_applies_later_versions():
    fragment = Fragment(4)
    held = fragment.members[3].fragments[0]
    fragment.merge(0)
    held.version = held.kept_local_at = SECOND
    fragment.merge(1)
    held.version = THIRD
    fragment.merge(2)
    assert fragment.merge(3, SECOND) == Rebase(((SECOND, 1.0),), ())


def test_failed_shard_is_not_asked_for_its_copies():
    fragment = Fragment(2)
    fragment.merge(0)
    fragment.anchors.forget(0)
    assert fragment.merge(1) is None
