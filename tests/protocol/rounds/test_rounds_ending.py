"""Tests for how the syncer ends a run."""

import pytest
from rounds_by_hand import FIRST, Syncer, asked, finish_round, unanswered

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.length import DataRead, Epochs, WorkDone
from hf_diloco.protocol.messages import Version
from hf_diloco.protocol.syncer.ending.stages import SaveFinal
from hf_diloco.protocol.syncer.membership.roster import Recovered
from hf_diloco.protocol.syncer.merging.open_rounds import MergeRound
from hf_diloco.protocol.syncer.rounds import Rounds

pytestmark = pytest.mark.fast


def drain(syncer, *who, steps=2):
    """Complete the final rounds of a run by sending every requested update and merging it."""
    for _ in range(10):
        for fragment, round in list(syncer.rounds.open_rounds.opened.items()):
            for learner_id in unanswered(syncer.rounds, round):
                syncer.answer(learner_id, round.id, fragment, steps=steps)
        syncer.merge_all()
        for learner_id in who:
            syncer.acknowledge(learner_id)


def test_run_ends_with_final_merge_and_save():
    syncer = Syncer(2)
    syncer.step(0, 20, finished=True)
    assert syncer.rounds.phase == "training"
    syncer.step(1, 20, finished=True)
    assert syncer.rounds.phase == "draining"
    drain(syncer, 0, 1)
    assert syncer.rounds.phase == "saving"
    assert [version.outer_step for version in syncer.rounds.current] == [21, 21]
    assert syncer.save().recipients(ms.Released) == [0, 1]
    assert not syncer.rounds.done(syncer.now)
    syncer.lose(0, permanently=True)
    assert syncer.lose(1, permanently=True).rounds.done(syncer.now)


@pytest.mark.parametrize(("best_holder", "uploader"), [(None, 0), (0, 0), (1, 1), (7, 0)])
def test_learner_with_the_best_model_uploads_if_it_is_there(best_holder, uploader):
    syncer = Syncer(2)
    for who in (0, 1):
        syncer.step(who, 20, finished=True)
    drain(syncer, 0, 1)
    syncer.actions = syncer.rounds.saved(syncer.now, best_holder)
    assert [sent.learner_ids for sent in syncer.got(ms.Released) if sent.message.uploads] == [(uploader,)]


def test_syncer_waits_for_the_final_buffers_while_their_learner_is_alive():
    syncer = Syncer(1)
    syncer.step(0, 20, finished=True)
    drain(syncer, 0)
    assert syncer.save().got(ms.Released)
    for now in range(round(syncer.now), round(syncer.now) + 2000, 5):
        assert not syncer.rounds.done(now)
        syncer.rounds.handle(0, ms.Alive(), now)
    assert syncer.rounds.done(now + 1000)


def test_learners_are_released_only_after_syncer_saves_final_model():
    syncer = Syncer(1)
    syncer.step(0, 20, finished=True)
    released = []
    for fragment in (0, 1):
        syncer.answer(0, syncer.open_round(fragment), fragment).merge_all()
        released += syncer.got(ms.Released)
    saves = len(syncer.got(SaveFinal))
    syncer.acknowledge(0)
    assert (released, syncer.got(ms.Released)) == ([], [])
    assert saves + len(syncer.got(SaveFinal)) == 1
    assert syncer.save().got(ms.Released)


def test_straggler_is_stopped_after_finish_timeout():
    syncer = Syncer(2, finish_wait_seconds=20)
    syncer.now = 5.0
    syncer.step(0, 20, finished=True)
    assert syncer.rounds.wake_at == 25.0
    syncer.now = 24.0
    assert not syncer.step(1, 9).got(ms.Stop)
    assert syncer.tick(25.0).recipients(ms.Stop) == [1]
    assert syncer.rounds.phase == "training"  # it has to reach its next step boundary first
    assert not syncer.step(1, 10).got(ms.Stop)
    assert syncer.step(1, 10, finished=True).rounds.phase == "draining"


@pytest.mark.parametrize("is_merged", [False, True])
def test_finish_timeout_of_a_run_by_epochs_begins_only_when_all_examples_are_merged(is_merged):
    syncer = Syncer(2, num_epochs=1, finish_wait_seconds=20)
    data = DataRead({0: "a", 1: "a"}, share=1.0, shares_left={"a": 0.0}, is_complete=is_merged)
    syncer.rounds.record_work(Epochs(1), WorkDone(data=data), last_step=20)
    syncer.step(0, 20, finished=True)
    syncer.now = 19.0
    assert syncer.step(1, 9).tick(20.0).recipients(ms.Stop) == ([1] if is_merged else [])


def test_finished_learner_is_never_idle():
    syncer = Syncer(2, finish_wait_seconds=500)
    syncer.step(0, 20, finished=True)
    for g in range(2, 20):
        syncer.now += 10.0
        syncer.step(1, g)
    assert {member.learner_id for member in syncer.rounds.present(syncer.now)} == {0, 1}


def test_run_waits_for_idle_learner_until_finish_timeout():
    syncer = Syncer(2, finish_wait_seconds=60)
    syncer.now = 40.0  # learner 1 has been evaluating for 40 seconds
    syncer.step(0, 20, finished=True)
    assert syncer.rounds.phase == "training"
    assert syncer.tick(99.0).rounds.phase == "training"
    assert syncer.tick(100.0).rounds.phase == "draining"
    assert syncer.recipients(ms.Stop) == [1]


@pytest.mark.parametrize(
    ("settings", "alive_until", "ends_at"), [({}, 200, 230), ({}, 1000, 700), ({"finish_wait_seconds": 60}, 200, 100)]
)
def test_run_waits_longer_for_a_learner_that_evaluates(settings, alive_until, ends_at):
    syncer = Syncer(2, **settings)
    syncer.now = 40.0
    syncer.step(0, 20, finished=True)
    for now in range(50, ends_at + 1, 10):
        assert syncer.rounds.phase == "training"
        if now <= alive_until:
            syncer.rounds.handle(1, ms.Alive(), now)
        syncer.tick(now)
    assert syncer.rounds.phase == "draining"


def at_last_rounds(num_learners, **settings):
    """Return a syncer whose learners have all finished and whose final rounds are open."""
    syncer = Syncer(num_learners, **settings)
    for who in range(num_learners):
        syncer.step(who, 20, finished=True)
    while any(not round.final for round in syncer.rounds.open_rounds.opened.values()):
        fragment = next(index for index, round in syncer.rounds.open_rounds.opened.items() if not round.final)
        finish_round(syncer, fragment, range(num_learners))
    assert sorted(syncer.rounds.open_rounds.opened) == [0, 1]
    return syncer


def test_final_rounds_time_out_on_dead_learner():
    syncer = at_last_rounds(2, link_timeout_seconds=10)
    syncer.now = 3.0
    syncer.lose(1)
    for fragment in (0, 1):
        assert not syncer.answer(0, syncer.open_round(fragment), fragment).got(MergeRound)
    assert syncer.rounds.wake_at == 13.0
    assert len(syncer.tick(13.0).got(MergeRound)) == 2
    assert syncer.merge_all().rounds.phase == "saving"


def test_reconnected_learner_joins_the_final_rounds():
    syncer = at_last_rounds(2, link_timeout_seconds=10)
    held = tuple(syncer.rounds.current)
    syncer.lose(1)
    syncer.now = 3.0
    assert sorted(asked(syncer.join(1, held=held))) == [(0, (1,)), (1, (1,))]


def test_final_rounds_ignore_the_grace_window():
    syncer = at_last_rounds(2, max_grace_seconds=0)
    syncer.answer(0, syncer.open_round(0))
    assert not syncer.tick(500.0).got(MergeRound)
    assert syncer.answer(1, syncer.open_round(0)).got(MergeRound)


def test_disconnected_learner_does_not_block_finishing():
    syncer = Syncer(2, link_timeout_seconds=10)
    syncer.lose(1)
    syncer.now = 9.0
    syncer.step(0, 20, finished=True)
    assert syncer.rounds.phase == "training"
    assert syncer.tick(10.0).rounds.phase == "draining"


def test_run_ends_when_all_finished_learners_are_dead():
    syncer = Syncer(2, finish_wait_seconds=60)
    syncer.step(0, 20, finished=True).lose(0).lose(1)
    assert syncer.tick(59.0).rounds.phase == "training"
    assert syncer.tick(60.0).rounds.phase == "saving"
    assert syncer.save().rounds.done(60.0)


def test_run_waits_if_all_learners_die_early():
    syncer = Syncer(1).lose(0)
    assert syncer.tick(10_000.0).rounds.phase == "training"
    syncer.join(0, incarnation="b").heal(0)
    assert asked(syncer.step(0, 4))


def test_run_finishes_when_final_updates_are_empty():
    syncer = Syncer(1)
    syncer.step(0, 20, finished=True)
    drain(syncer, 0, steps=0)
    assert syncer.rounds.phase == "saving"
    assert syncer.rounds.current == [FIRST, FIRST]


def test_run_ends_when_all_learners_leave_early():
    syncer = Syncer(2)
    syncer.lose(0, permanently=True)
    assert syncer.rounds.phase == "training"
    syncer.lose(1, permanently=True)
    assert syncer.rounds.phase == "saving"
    assert syncer.got(SaveFinal)
    assert syncer.save().rounds.done(syncer.now)


def finished_run():
    syncer = Syncer(1)
    syncer.step(0, 20, finished=True)
    drain(syncer, 0)
    return syncer.save().lose(0, permanently=True)


def test_learner_that_joins_after_run_ends_receives_final_parameters():
    syncer = finished_run()
    assert syncer.rounds.done(syncer.now)
    syncer.join(4)
    assert not syncer.rounds.done(syncer.now)
    assert [publication.base for _, publication in syncer.got(ms.Publication)] == [None, None]
    assert not syncer.got(ms.Start)
    assert syncer.acknowledge(4).recipients(ms.Released) == [4]
    syncer.lose(4)  # the release may not have arrived
    assert not syncer.rounds.done(syncer.now)
    assert syncer.rounds.done(syncer.now + syncer.rounds.config.link_timeout_seconds)


def test_syncer_waits_for_a_long_download_until_the_learner_falls_silent():
    syncer = finished_run().join(4)
    syncer.now = 500.0
    syncer.send(4, ms.Alive())
    assert not syncer.rounds.done(1099.9)
    assert syncer.rounds.done(1100.0)


@pytest.mark.parametrize(
    ("download_seconds", "preempted", "ends_at"), [(50, False, 600), (50, True, 10), (0, False, 10)]
)
def test_syncer_waits_for_a_slow_final_download_that_was_interrupted(download_seconds, preempted, ends_at):
    syncer = at_last_rounds(1, link_timeout_seconds=10)
    drain(syncer)
    syncer.save().rounds.traffic.model_bytes = 100
    syncer.rounds.members[0].download_seconds_per_byte = download_seconds / 100
    syncer.send(0, ms.Goodbye(reason="", for_good=False, preempted=preempted))
    assert not syncer.rounds.done(ends_at - 1)
    assert syncer.tick(ends_at - 1).rounds.wake_at == ends_at
    assert syncer.rounds.done(ends_at)


def test_syncer_shutdown_times_out_on_unresponsive_learner():
    syncer = Syncer(1, link_timeout_seconds=10)
    syncer.step(0, 20, finished=True)
    drain(syncer, 0)
    syncer.save()
    assert syncer.rounds.wake_at == 10.0
    assert not syncer.rounds.done(9.9)
    assert syncer.rounds.done(10.0)


@pytest.mark.parametrize("has_trained", [True, False])
def test_hung_learner_does_not_block_finishing(has_trained):
    syncer = Syncer(2, finish_wait_seconds=60)
    if not has_trained:
        syncer.join(1, incarnation="b").heal(1)
    syncer.now = 40.0
    syncer.step(0, 20, finished=True)
    assert syncer.tick(100.0).rounds.phase == "draining"
    drain(syncer, 0)
    syncer.now = 110.0
    syncer.save().lose(0, permanently=True)
    assert syncer.rounds.wake_at == 710.0
    assert not syncer.rounds.done(709.9)
    assert syncer.rounds.done(710.0)


def test_recovered_learner_gets_the_final_values():
    syncer = Syncer(2, finish_wait_seconds=60, link_timeout_seconds=10)
    held = tuple(syncer.rounds.current)
    syncer.lose(1).tick(40.0)
    syncer.step(0, 20, finished=True)
    drain(syncer, 0)
    syncer.save().lose(0, permanently=True)
    assert syncer.rounds.done(100.0)
    syncer.now = 101.0
    assert not syncer.join(1, held=held).rounds.done(700.9)
    assert syncer.rounds.wake_at == 701.0
    assert syncer.acknowledge(1).recipients(ms.Released) == [1]


@pytest.mark.parametrize("finished", [True, False])
def test_syncer_waits_for_active_learner_to_receive_final_model(finished):
    syncer = Syncer(2, finish_wait_seconds=60)
    syncer.now = 40.0
    syncer.step(0, 20, finished=True)
    syncer.tick(100.0)
    drain(syncer, 0)
    syncer.save().lose(0, permanently=True)
    syncer.now = 699.0
    syncer.step(1, 10, finished=finished)
    assert not syncer.rounds.done(700.0)


def test_lost_release_message_is_resent():
    syncer = Syncer(1)
    syncer.step(0, 20, finished=True)
    drain(syncer, 0)
    syncer.save().lose(0)
    assert syncer.join(0, held=tuple(syncer.rounds.current)).recipients(ms.Released) == [0]


def test_departed_learner_lowers_the_quorum_after_restart():
    for gone, quorum in (({1}, 1), (set(), 2)):  # a disconnected learner may return
        config = SyncerConfig(num_fragments=1, expected_learners=2, min_quorum=2)
        recovered = Recovered(
            held=[Version(1, 8)], merged=[{}], known_learners={0, 1} - gone, gone_learners=gone, started=True
        )
        assert Rounds(config, incarnation=2, recovered=recovered).members.quorum() == quorum


def test_status_reports_missing_learners_after_restart():
    recovered = Recovered(held=[Version(1, 8)], merged=[{}], known_learners={0}, gone_learners=set(), started=True)
    (missing,) = Rounds(SyncerConfig(num_fragments=1), incarnation=2, recovered=recovered).members.values()
    assert missing.state(0.0) == "absent"
    assert "since the run resumed" in missing.note(0.0)
