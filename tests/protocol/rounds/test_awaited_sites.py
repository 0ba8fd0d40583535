"""Tests that the end of a run waits until the steps of each site are merged."""

from dataclasses import replace

import pytest
from rounds_by_hand import FIRST, Syncer, finish_round
from rounds_learner import make_hello

from hf_diloco.protocol.length import Count, Steps, WorkDone
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.roster import Recovered
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.protocol.wait_reason import Wait, WaitReason

pytestmark = pytest.mark.fast

HELD = (FIRST, FIRST)


class Sites(Syncer):
    """A run of one step, whose learners are sites."""

    def hold(self, pending):
        self.rounds.record_work(Steps(1), WorkDone(global_step=1, tokens=Count(pending=pending)), last_step=1)
        return self

    def join(self, who, incarnation="a", held=(), g=0):
        self.hold(self.rounds.workload.recorded.tokens.pending)
        hello = make_hello(incarnation, g, held)
        return self.send(who, replace(hello, total_steps=1, steps_from_epochs=True, has_own_data=True))

    def finish(self, who):
        return self.step(who, 1, finished=True)


def in_final_rounds_without_site_1(**settings):
    syncer = Sites(2, num_fragments=1, **settings).hold({0: 1, 1: 1}).finish(0).finish(1).tick(1).lose(1)
    assert syncer.rounds.phase is RunPhase.DRAINING
    return syncer.answer(0, syncer.open_round(0)).tick(100).merge_all()


def test_final_rounds_take_the_steps_of_a_site_that_returns():
    syncer = in_final_rounds_without_site_1()
    assert syncer.rounds.waits == [Wait(1, WaitReason.ONLY_READER, 3601)]
    finish_round(syncer.join(1, held=(FIRST,), g=1).finish(1), 0, [1])
    assert syncer.rounds.phase is RunPhase.SAVING
    assert all(member.fragments[0].merged_update for member in syncer.rounds.members.values())


def test_final_rounds_wait_for_an_hour():
    syncer = in_final_rounds_without_site_1()
    assert syncer.rounds.wake_at == 3601
    assert syncer.tick(3601).merge_all().rounds.phase is RunPhase.SAVING


def test_explicit_limit_replaces_the_wait():
    assert in_final_rounds_without_site_1(finish_wait_seconds=30).rounds.phase is RunPhase.SAVING


def test_only_site_is_awaited_until_it_is_evicted():
    syncer = Sites(1).hold({0: 1}).finish(0).tick(1).lose(0).tick(100)
    assert syncer.rounds.waits == [Wait(0, WaitReason.ONLY_READER, 3601)]
    assert syncer.send(0, syncer.rounds.eviction(0, "")).rounds.phase is RunPhase.SAVING


@pytest.mark.parametrize(("num_pending", "phase"), [(1, RunPhase.TRAINING), (1e-12, RunPhase.DRAINING)])
def test_site_that_has_finished_before_the_others_is_awaited_only_if_it_holds_steps(num_pending, phase):
    syncer = Sites(2).hold({0: 1, 1: num_pending}).finish(1).lose(1).tick(20).finish(0).tick(100)
    assert syncer.rounds.phase is phase


@pytest.mark.parametrize(("unfinished", "phase"), [([0, 1], RunPhase.TRAINING), ([0], RunPhase.DRAINING)])
def test_restarted_syncer_waits_for_a_site_whose_steps_are_not_all_merged(unfinished, phase):
    recovered = Recovered(
        held=HELD, merged=[{}, {}], known_learners=[0, 1], gone_learners=[], started=True, unfinished_sites=unfinished
    )
    syncer = Sites()
    syncer.rounds = Rounds(syncer.rounds.config, incarnation=2, recovered=recovered)
    syncer.join(0, held=HELD, g=1).heal(0).step(0, 1).finish(0).tick(100)
    assert syncer.rounds.phase is phase
