"""Tests for the list of what a run waits for, from which its end and its next wake-up follow."""

import math

import pytest
from rounds_by_hand import Syncer

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.length import Count, Tokens, WorkDone
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.member_states import Instruction
from hf_diloco.protocol.wait_reason import Wait, WaitReason, describe

pytestmark = pytest.mark.fast


def assert_ends_with(syncer, wait):
    """Check that the run lists only this wait, wakes at its deadline, and trains until exactly then."""
    rounds = syncer.tick(min(wait.until - 1, 1e9)).rounds
    assert (rounds.waits, rounds.phase) == ([wait], RunPhase.TRAINING)
    assert (rounds.wake_at or math.inf) == wait.until
    if wait.until < math.inf:
        assert syncer.tick(wait.until).rounds.phase is not RunPhase.TRAINING


def test_absent_learner_is_not_listed_while_another_trains():
    syncer = Syncer(2).lose(1).tick(20)
    assert syncer.rounds.waits == [Wait(None, WaitReason.TRAINING)]
    assert syncer.lose(0).tick(40).rounds.waits == [Wait(0, WaitReason.RESTART), Wait(1, WaitReason.RESTART)]


def test_start_and_quorum_are_listed():
    joining = Syncer(expected_learners=2, start_timeout_seconds=50).join(0).save().heal(0).heal(0)
    assert joining.rounds.waits == [Wait(None, WaitReason.START, 50)]
    assert Wait(None, WaitReason.QUORUM) in Syncer(2, min_quorum=2).lose(1).rounds.waits


@pytest.mark.parametrize(
    ("num_tokens", "wait"), [(94, Wait(1, WaitReason.RESTART, 3600)), (96, Wait(1, WaitReason.RECONNECTION, 10))]
)
def test_incomplete_run_waits_for_a_learner_that_restarts(num_tokens, wait):
    syncer = Syncer(2)
    syncer.rounds.record_work(Tokens(100), WorkDone(tokens=Count(num_tokens)), last_step=10)
    assert_ends_with(syncer.lose(1).step(0, 1, finished=True), wait)


@pytest.mark.parametrize(
    ("goodbye", "absent_since", "wait"),
    [
        ({"is_early_stop": True}, 95, Wait(1, WaitReason.RECONNECTION, 105)),
        ({}, 95, Wait(1, WaitReason.RESTART, 3695)),
        # It had continued after the other left, so it is expected to restart.
        ({"is_early_stop": True}, 101, Wait(1, WaitReason.RESTART)),
        ({"is_eviction": True}, 95, Wait(1, WaitReason.RESTART)),
    ],
)
def test_wait_for_an_absent_learner_depends_on_why_the_other_has_left(goodbye, absent_since, wait):
    syncer = Syncer(2)
    departures = [(100, 0, ms.Goodbye(reason="", **goodbye)), (absent_since, 1, ms.Goodbye(reason="", for_good=False))]
    for time, who, message in sorted(departures):
        syncer.tick(time).send(who, message)
    assert_ends_with(syncer, wait)


def test_learner_that_has_yet_to_reach_a_possible_last_epoch_is_listed():
    syncer, request = Syncer(2, num_epochs=4), ms.MayEnd(num_epochs=2, is_settled=True)
    assert not syncer.rounds.possible_end.answer(0, request, syncer.rounds.current, share=0.5)
    assert Wait(1, WaitReason.END_OF_EPOCH) in syncer.send(0, request).rounds.waits


def test_straggler_is_listed_until_the_finish_timeout():
    syncer = Syncer(2).step(0, 1, finished=True)
    assert syncer.rounds.waits == [Wait(1, WaitReason.LAST_STEPS, 60)]
    assert_ends_with(syncer, Wait(1, WaitReason.PAUSE, 60))
    assert syncer.rounds.waits == [Wait(0, WaitReason.FINAL_UPDATES)]


@pytest.mark.parametrize("has_queued_report", [True, False])
def test_stall_of_the_syncer_is_not_taken_for_the_silence_of_a_learner(has_queued_report):
    syncer = Syncer(2).step(0, 1, finished=True)
    syncer.now = 180.0
    syncer.send(0, ms.Alive())
    assert (syncer.rounds.phase, syncer.rounds.wake_at) == (RunPhase.TRAINING, pytest.approx(180))
    if has_queued_report:
        syncer.step(1, 2)
    assert (syncer.tick(180.1).rounds.phase is RunPhase.TRAINING) == has_queued_report


def test_work_of_a_lost_learner_counts_until_it_cannot_reconnect():
    syncer = Syncer(2)
    syncer.rounds.record_work(Tokens(100), WorkDone(tokens=Count(10, {0: 20, 1: 40})), last_step=10)
    assert syncer.lose(1).tick(9).rounds.workload.share() == 0.7
    assert syncer.tick(10).rounds.workload.share() == 0.3


def test_learner_stands_by_for_the_work_of_a_lost_one_although_another_has_finished():
    syncer = Syncer(3).step(1, 1).step(2, 1).lose(1)
    rounds = syncer.rounds
    rounds.record_work(Tokens(100), WorkDone(tokens=Count(80, {1: 20})), last_step=10)
    rounds.instruct(2, syncer.now, is_waiting=True, has_step_left=False)
    syncer.step(0, 1, finished=True).tick(9)
    assert rounds.members[2].instruction is Instruction.STAND_BY
    syncer.tick(10)
    rounds.instruct(2, syncer.now, is_waiting=True, has_step_left=True)
    assert (rounds.members[2].instruction, rounds.phase) == (Instruction.TRAIN, RunPhase.TRAINING)


@pytest.mark.parametrize("reason", WaitReason)
def test_description_names_the_learners_and_the_deadline(reason):
    text = describe([Wait(7, reason, 3600), Wait(2, reason, 30)], now=20, run_dir="run")
    assert "learners 2, 7" in text
    assert "0:59:40" in text
    assert "no time limit" in describe([Wait(None, reason)], now=20, run_dir="run")


def test_resumed_run_asks_for_only_one_of_its_learners():
    text = describe([Wait(0, WaitReason.RESTART), Wait(1, WaitReason.RESTART)], now=0, run_dir="run")
    assert text.startswith("The run waits for any of learners 0, 1 to continue the training.")
    assert "evict" not in text


def test_evicted_learner_is_neither_to_be_restarted_nor_evicted():
    waits = [Wait(2, WaitReason.RESTART), Wait(7, WaitReason.RESTART)]
    assert "`hf-diloco evict 'my {run}' 7`" in describe(waits, 0, "my {run}", evicted=[2])
    text = describe(waits[:1], 0, "run", evicted=[2])
    assert text.startswith(
        "The run waits for a learner to continue the training. There is no time limit. Start one if none is starting."
    )
    assert text.endswith("Learner 2 is evicted. To let it join again, run `hf-diloco evict run 2 --undo`.")
