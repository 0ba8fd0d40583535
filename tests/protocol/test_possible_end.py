"""Tests for the meeting of the learners after an epoch that may be the last one of their script."""

from types import SimpleNamespace

import pytest

from hf_diloco.protocol.messages import AllMerged, MayEnd, Send, Version
from hf_diloco.protocol.syncer.ending.possible_end import PossibleEnd
from hf_diloco.protocol.syncer.membership.member_states import Activity, Instruction

pytestmark = pytest.mark.fast

CURRENT = (Version(1, 7),)
SETTLED, UNSETTLED = MayEnd(num_epochs=2, is_settled=True), MayEnd(num_epochs=2, is_settled=False)


class Connected(dict):
    connected = dict.values


def two_learners(**second):
    training = {"can_help": True, "is_hung": False, "instruction": Instruction.TRAIN, "activity": Activity.ACTIVE}
    members = [SimpleNamespace(learner_id=0, **training), SimpleNamespace(learner_id=1, **training | second)]
    return PossibleEnd(Connected(enumerate(members)), 4)


def test_learners_wait_until_the_steps_of_all_are_merged():
    end = two_learners()
    for who, request in (0, SETTLED), (1, UNSETTLED), (0, SETTLED):
        assert not end.answer(who, request, CURRENT, 0.5)
    for who in 1, 0:
        assert end.answer(who, SETTLED, CURRENT, 0.5) == [Send((who,), AllMerged(versions=CURRENT))]


@pytest.mark.parametrize("second", [{"can_help": False}, {"is_hung": True}, {"instruction": Instruction.WAIT}])
def test_nobody_waits_for_a_learner_that_does_not_train(second):
    assert two_learners(**second).answer(0, SETTLED, CURRENT, 0.5)


def test_learner_whose_work_is_not_wanted_does_not_wait():
    assert two_learners(can_help=False).answer(1, UNSETTLED, CURRENT, 0.5) == [Send((1,), AllMerged(versions=()))]


@pytest.mark.parametrize(("share", "has_continued"), [(0.52, False), (0.53, True)])
def test_learner_that_trains_on_rules_out_the_shorter_reading(share, has_continued):
    end = two_learners()
    assert bool(end.answer(0, SETTLED, CURRENT, share)) == has_continued
    assert end.end(share) == (None if has_continued else 2)
