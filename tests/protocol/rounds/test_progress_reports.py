"""Tests for when a learner reports its token counts."""

import pytest
from rounds_learner import make_hello

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.local_fragment import AppliedVersion, LocalFragment
from hf_diloco.protocol.learner.operations import Operation, OperationKind
from hf_diloco.protocol.learner.state import LearnerState
from hf_diloco.protocol.pace import Clock

pytestmark = pytest.mark.fast


def test_steps_overwritten_after_training_are_reported_before_the_acknowledgement():
    state = LearnerState(0, make_hello("a"), Clock())
    state.fragments = [LocalFragment(0)]
    state.record_executed(3, 30, [])
    state.final_messages()

    applied = AppliedVersion(0, ms.Version(2, 0), "", discards_progress=True)
    write = Operation(OperationKind.WRITE, settled=[applied])
    report, acknowledgement = state.record_executed(0, 0, [(write, None)])
    assert (report.tokens, report.tokens_overwritten) == (30, 30)
    assert acknowledgement is applied
    assert state.record_executed(0, 0, []) == []


@pytest.mark.parametrize(("num_fragments_lost", "num_reported"), [(0, 0), (1, 1), (24, 7)])
def test_loss_of_less_than_one_token_is_reported(num_fragments_lost, num_reported):
    state = LearnerState(0, make_hello("a"), Clock())
    state.fragments = [LocalFragment(index) for index in range(24)]
    state.record_executed(1, 7, [])
    lost = [AppliedVersion(index, ms.Version(2, 0), "", discards_progress=True) for index in range(num_fragments_lost)]
    state.record_executed(0, 0, [(Operation(OperationKind.WRITE, settled=lost), None)])
    assert state.report().tokens_overwritten == num_reported
