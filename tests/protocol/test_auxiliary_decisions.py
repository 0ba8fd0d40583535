"""Tests when auxiliary state is sent, accepted and handed to a learner."""

from types import SimpleNamespace

import pytest

from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.ancestry import Ancestry, Fork
from hf_diloco.protocol.learner.auxiliary_budget import AuxiliaryBudget
from hf_diloco.protocol.learner.auxiliary_fetch import AuxiliaryFetch
from hf_diloco.protocol.learner.auxiliary_outbox import AuxiliaryOutbox, AuxiliarySnapshot
from hf_diloco.protocol.learner.local_fragment import LocalFragment
from hf_diloco.protocol.syncer.auxiliary.acceptance import AuxiliaryAcceptance, Upload
from hf_diloco.protocol.syncer.auxiliary.handover import RunValues, kept_in_reset, kept_on_joining

pytestmark = pytest.mark.fast


def test_ema_copy_takes_a_tenth_of_the_uploads_and_does_not_delay_small_tensors():
    budget, sizes = AuxiliaryBudget(), {"bias": 4096, "ema": 1_000_000}
    assert budget.choose(sizes, 0) == budget.choose(sizes, 9_999_999) == {"bias"}
    assert budget.choose(sizes, 10_000_000) == {"bias", "ema"}
    assert budget.choose(sizes, 20_999_999) == {"bias"}
    assert budget.choose(sizes, 21_000_000) == {"bias", "ema"}
    assert AuxiliaryBudget().choose({"bias": 4097}, 0) == set()


@pytest.mark.parametrize("num_summary_bytes", [20, 250, 1000])
def test_summary_takes_at_most_two_percent_of_the_traffic(num_summary_bytes):
    budget, sizes = AuxiliaryBudget(), {OPTIMIZER_SUMMARY: num_summary_bytes}
    num_sent = sum(len(budget.choose(sizes, 400 * check, 600 * check)) for check in range(1, 1001))
    num_on_joining_and_leaving = 2
    assert 0.01 <= (num_sent + num_on_joining_and_leaving) * num_summary_bytes / 1_000_000 <= 0.02


def merged_until(*steps):
    return [LocalFragment(index, merged_until=step) for index, step in enumerate(steps)]


def test_snapshot_is_sent_once_all_fragments_have_merged_its_step_unless_it_is_reset():
    outbox = AuxiliaryOutbox()
    first, second = AuxiliarySnapshot(4, 4, dict), AuxiliarySnapshot(8, 8, dict)
    for snapshot in (first, second):
        assert outbox.has_room
        outbox.hold(snapshot, is_last=False)
    assert not outbox.has_room
    assert outbox.take_merged(merged_until(9, 3)) == []
    assert outbox.take_merged(merged_until(9, 4)) == [first]
    outbox.discard()
    assert outbox.take_merged(merged_until(20, 20)) == []


def test_request_for_a_reset_is_sent_once_on_each_connection():
    fetch, welcome = AuxiliaryFetch(), SimpleNamespace(shares_auxiliary=True)
    fetch.names_to_reset = {"bias"}
    fetch.begin_reset()
    request = ms.NeedAuxiliary(digests=(("bias", ""),), reset_number=1)
    assert [fetch.take_request(welcome), fetch.take_request(welcome)] == [request, None]
    fetch.reconnect()
    assert fetch.take_request(welcome) == request
    assert not fetch.is_complete


def last_upload(learner_id=0, num_tokens=0, **fields):
    message = ms.AuxiliaryUpdate(occasion="finished", unmerged_step=10, **fields)
    return Upload(learner_id, message, {"bias": learner_id}, num_tokens)


@pytest.mark.parametrize(
    ("updates", "accepts_small", "accepts_large"),
    [
        pytest.param([(10, 3, False)], True, True, id="merged"),
        pytest.param([(9, 3, False)], False, True, id="last step lost"),
        pytest.param([(10, 3, True)], False, False, id="rejected"),
        pytest.param([(10, 3, True), (10, 0, False)], False, False, id="reset"),
        pytest.param([(10, 3, True), (10, 3, False)], True, True, id="merged at the second attempt"),
    ],
)
def test_last_values_follow_the_verdicts_on_the_last_step(updates, accepts_small, accepts_large):
    acceptance = AuxiliaryAcceptance()
    small, large = last_upload(), last_upload(is_large=True)
    assert acceptance.offer(small) == acceptance.offer(large) == []
    for at_step, steps, is_rejected in updates:
        update = SimpleNamespace(fragment_index=0, at_step=at_step, steps=steps)
        acceptance.record_update(0, update, is_rejected=is_rejected)
    assert acceptance.settle(0) == [small] * accepts_small + [large] * accepts_large


def test_only_one_copy_of_an_oversized_tensor_is_held():
    acceptance = AuxiliaryAcceptance()
    for learner_id, num_tokens in enumerate((5, 9, 1)):
        acceptance.offer(last_upload(learner_id, num_tokens, is_large=True, is_oversized=True))
    assert [acceptance.settle(learner_id)[0].values for learner_id in range(3)] == [{}, {"bias": 1}, {}]


RUN = RunValues({"bias": 10, "ema": 10}, large={"ema"})
ROLLED_BACK = Ancestry("a", (Fork("rollback", "a", 20, 2),))
BRANCHED = Ancestry("b", (Fork("branch", "a", 20, 2),))


@pytest.mark.parametrize(
    ("resumed_at", "ancestry", "was_faulty", "kept"),
    [
        (0, Ancestry("a"), False, set()),
        (9, Ancestry("a"), False, {"unsent"}),
        (10, Ancestry("a"), False, {"unsent", "ema"}),
        (10, Ancestry("a"), True, {"ema"}),
        (20, ROLLED_BACK, False, {"ema"}),
        (21, ROLLED_BACK, False, set()),
        (20, BRANCHED, False, {"ema"}),
        (21, BRANCHED, False, set()),
    ],
)
@pytest.mark.parametrize("has_fragment", [False, True])
def test_new_process_keeps_only_what_the_run_lacks_and_has_not_undone(
    resumed_at, ancestry, was_faulty, kept, has_fragment
):
    # A learner that reconnects after its first fragment has arrived belongs to the run already.
    run_key = ancestry.run_key(100) if has_fragment else "a/0/100"
    hello = SimpleNamespace(resumed_at=resumed_at, run_key=run_key, continues_checkpoint=False)
    request = ms.NeedAuxiliary(buffers=("bias", "unsent"), checkpoint_key="a/0/100")
    assert kept_on_joining(hello, request, RUN, ancestry, was_faulty=was_faulty) == kept


def test_reset_spares_a_large_tensor_only_if_that_of_the_run_is_old_and_there_was_no_nan():
    assert kept_in_reset(RUN, outer_step=41, sync_every=4, was_invalid=False) == set()
    assert kept_in_reset(RUN, outer_step=42, sync_every=4, was_invalid=False) == {"ema"}
    assert kept_in_reset(RUN, outer_step=42, sync_every=4, was_invalid=True) == set()
