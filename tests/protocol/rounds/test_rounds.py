"""Tests for opening, closing and merging rounds, and for handling invalid input."""

from dataclasses import replace

import pytest
from rounds_by_hand import FIRST, Syncer, asked, at_first_round, finish_round, make_progress, make_update, unanswered

from hf_diloco import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.local_fragment import LocalFragment
from hf_diloco.protocol.messages import RoundId, Send, Version
from hf_diloco.protocol.pace import Pace
from hf_diloco.protocol.syncer.membership.member_states import Standing
from hf_diloco.protocol.syncer.membership.roster import Recovered
from hf_diloco.protocol.syncer.merging.open_rounds import AcceptUpdate, DiscardRound, MergeRound, RejectUpdate
from hf_diloco.protocol.syncer.rounds import Rounds

pytestmark = pytest.mark.fast


def test_round_closes_when_all_learners_respond():
    syncer, round = at_first_round(2)
    assert not syncer.answer(0, round).got(MergeRound)
    (merge,) = syncer.answer(1, round).got(MergeRound)
    assert merge.participants == ((0, f"0/{round.number}"), (1, f"1/{round.number}"))
    assert (merge.version, merge.num_asked) == (Version(1, 4), 2)
    assert not syncer.got(ms.RoundClosed)


def test_round_closes_when_remaining_learners_leave():
    syncer, round = at_first_round(3)
    syncer.answer(0, round)
    assert not syncer.lose(1).got(MergeRound)
    assert syncer.lose(2).got(MergeRound)


def test_grace_window_starts_when_quorum_is_reached():
    syncer, round = at_first_round(3, min_quorum=2)
    syncer.rounds.members[2].return_trip_seconds.value = 1.5
    syncer.now = 2.0
    assert not syncer.answer(0, round).got(MergeRound)
    syncer.tick(20.0)
    for who in range(3):
        seconds = (1.0, 1.0, 3.0)[who]
        assert not syncer.step(who, 5, step_seconds=seconds).got(MergeRound)  # one is not a quorum of two
    syncer.now = 30.0
    syncer.answer(1, round)
    assert syncer.rounds.members[2].requests[0].deadline == 34.5
    assert syncer.rounds.wake_at <= 34.5
    assert not syncer.tick(34.4).got(MergeRound)
    syncer.tick(34.5)
    (merge,) = syncer.got(MergeRound)
    assert len(merge.participants) == 2
    assert (merge.quorum_seconds, merge.grace_seconds) == (30.0, 4.5)
    assert syncer.got(ms.RoundClosed) == [Send((2,), ms.RoundClosed(round=round, fragment_index=0, is_missed=True))]


@pytest.mark.parametrize(("incarnation", "seconds"), [(1, 8.0), (0, None)])
def test_answer_to_a_withdrawn_request_is_timed_unless_another_syncer_asked(incarnation, seconds):
    syncer = Syncer(2).tick(1.0).step(0, 2)
    ((_, ask),) = syncer.got(ms.Ask)
    syncer.answer(0, ask.round, fragment=1).tick(10.0)
    assert not syncer.rounds.members[1].requests
    update = make_update(ask.round._replace(incarnation=incarnation), 1, "late", 2, ask.version, held_seconds=1.0)
    assert syncer.send(1, replace(update, asked_at=ask.asked_at)).got(RejectUpdate)
    assert syncer.rounds.members[1].return_trip_seconds.value == seconds


def test_grace_window_is_capped():
    syncer, round = at_first_round(2, max_grace_seconds=2.5)
    syncer.rounds.members[1].step_seconds = 300.0
    syncer.answer(0, round)
    assert syncer.rounds.members[1].requests[0].deadline == 2.5


@pytest.mark.parametrize(("limit", "closes_at"), [(None, 8.0), (6.0, 6.0)])
def test_grace_window_lasts_while_earlier_updates_arrive(limit, closes_at):
    syncer, round = at_first_round(2, max_grace_seconds=limit)
    syncer.rounds.members[1].return_trip_seconds.value = 3.0
    syncer.answer(0, round)
    assert syncer.rounds.members[1].requests[0].deadline == 4.0
    syncer.now = 4.0
    syncer.answer(1, RoundId(1, 0), fragment=1)  # it was ahead in the learner's queue
    assert not syncer.got(MergeRound)
    assert syncer.rounds.wake_at == closes_at
    (merge,) = syncer.tick(closes_at).got(MergeRound)
    assert len(merge.participants) == 1


def test_round_does_not_wait_for_a_paused_learner_as_long_as_for_a_slow_one():
    syncer, round = at_first_round(3)
    syncer.rounds.members[1].step_seconds = 5.0
    syncer.answer(0, round).tick(3.0)
    (merge,) = syncer.answer(1, round).got(MergeRound)
    assert [who for who, _ in merge.participants] == [0, 1]


def test_only_permanent_departure_lowers_the_quorum():
    syncer, round = at_first_round(3, min_quorum=3)
    syncer.answer(0, round).answer(1, round)
    assert not syncer.lose(2).got(MergeRound)
    assert syncer.lose(2, permanently=True).got(MergeRound)


def test_departed_learner_update_counts_towards_quorum():
    syncer, round = at_first_round(3, min_quorum=2)
    syncer.answer(0, round).lose(0).answer(1, round)
    assert syncer.rounds.open_rounds.opened[0].quorum_at == 0.0
    (merge,) = syncer.tick(9.0).got(MergeRound)
    assert [who for who, _ in merge.participants] == [0, 1]


def test_round_without_quorum_is_discarded_after_timeout():
    syncer, round = at_first_round(2, min_quorum=2, link_timeout_seconds=10)
    syncer.answer(0, round).lose(1)
    assert syncer.rounds.wake_at == 10.0
    assert round in [open_round.id for open_round in syncer.rounds.open_rounds.opened.values()]
    assert syncer.tick(10.0).got(DiscardRound) == [DiscardRound(round)]
    assert syncer.got(ms.RoundClosed) == [Send((0,), ms.RoundClosed(round=round, fragment_index=0))]
    assert syncer.rounds.current[0] == FIRST


def test_leaving_learner_is_asked_again_if_its_round_lacked_a_quorum():
    syncer = Syncer(2, min_quorum=2, num_fragments=1, link_timeout_seconds=10).send(0, ms.Leaving(reason="")).tick(5.0)
    round = syncer.open_round(0)
    assert syncer.answer(0, round).lose(1).tick(15.0).got(DiscardRound) == [DiscardRound(round)]
    syncer.join(1, held=tuple(syncer.rounds.current)).acknowledge(1)
    assert unanswered(syncer.rounds, syncer.rounds.open_rounds.opened[0]) == [0, 1]


def test_round_without_quorum_accepts_a_reconnected_learner():
    syncer, round = at_first_round(2, min_quorum=2)
    held = tuple(syncer.rounds.current)
    syncer.answer(0, round).lose(1)
    assert asked(syncer.join(1, held=held)) == [(0, (1,))]
    (merge,) = syncer.answer(1, round).got(MergeRound)
    assert len(merge.participants) == 2


def test_outer_step_advances_without_a_quorum():
    syncer = Syncer(2, min_quorum=2)
    syncer.lose(1)
    for g in range(2, 40):
        assert not syncer.step(0, g).got(ms.Ask)
    assert syncer.rounds.waits_for(syncer.now) == {"learners_needed": 2, "learners_here": 1}
    assert syncer.rounds.outer_step == 39, "a new process begins where the other one is"
    syncer.join(1, incarnation="b").heal(1)
    assert sorted(asked(syncer.step(1, 39))) == [(0, (0, 1)), (1, (0, 1))]
    assert syncer.rounds.waits_for(syncer.now) == {}
    finish_round(syncer, 0, [0, 1])
    assert syncer.rounds.effective_sync_every == 4, "it was not the network that held merges up"


def test_quorum_includes_expected_learners_that_never_joined():
    syncer = Syncer(expected_learners=2, min_quorum=2, start_timeout_seconds=60).join(0).save()
    syncer.heal(0).tick(60.0)
    assert not syncer.step(0, 9).got(ms.Ask)
    assert syncer.rounds.waits_for(60.0) == {"learners_needed": 2, "learners_here": 1}


def test_merges_do_not_wait_for_finished_learners():
    syncer = Syncer(2, min_quorum=2)
    syncer.step(0, 20, finished=True)
    for fragment in list(syncer.rounds.open_rounds.opened):
        finish_round(syncer, fragment, [0, 1])
    syncer.step(1, 8)
    (merge,) = syncer.answer(0, syncer.open_round(0), steps=0).answer(1, syncer.open_round(0)).got(MergeRound)
    assert [who for who, _ in merge.participants] == [1]


def test_empty_updates_do_not_count_towards_quorum():
    syncer, round = at_first_round(3, min_quorum=1)
    syncer.answer(0, round, steps=0)
    assert syncer.rounds.open_rounds.opened[0].quorum_at is None
    assert not syncer.tick(20.0).got(MergeRound)
    syncer.answer(1, round)
    assert syncer.rounds.open_rounds.opened[0].quorum_at == 20.0


def test_round_with_too_few_updates_is_discarded():
    syncer, round = at_first_round(2, min_quorum=2)
    assert syncer.answer(0, round).answer(1, round, steps=0).got(DiscardRound)
    assert syncer.got(ms.RoundClosed) == [Send((0, 1), ms.RoundClosed(round=round, fragment_index=0))]


def test_round_with_zero_total_weight_is_discarded():
    syncer, round = at_first_round(2)
    before = list(syncer.rounds.current)
    syncer.answer(0, round, steps=0).answer(1, round, steps=0)
    assert syncer.got(DiscardRound) == [DiscardRound(round)]
    assert not syncer.got(MergeRound, ms.Publication)
    assert syncer.rounds.current == before


def test_late_update_is_rejected_and_learner_is_notified():
    syncer, round = at_first_round(2, max_grace_seconds=0)
    assert syncer.answer(0, round).got(MergeRound)
    for _ in range(2):
        (rejected,) = syncer.answer(1, round).got(RejectUpdate)
        assert rejected.learner_id == 1
        assert syncer.got(ms.RoundClosed) == [Send((1,), ms.RoundClosed(round=round, fragment_index=0))]
        assert not syncer.got(AcceptUpdate)
        syncer.merge_all()


def test_duplicate_update_is_ignored():
    syncer, round = at_first_round(2, max_grace_seconds=5)
    kinds = (AcceptUpdate, RejectUpdate, MergeRound)
    assert not syncer.answer(0, round).answer(0, round).got(*kinds)  # while the round is open
    syncer.answer(1, round)
    assert not syncer.answer(0, round).got(*kinds)  # during the merge, where a rejection would cause a second merge
    syncer.merge_all()
    assert not syncer.answer(0, round).got(*kinds)  # and after


def test_unrequested_update_is_rejected():
    syncer, round = at_first_round(2)
    syncer.join(2)
    assert syncer.answer(2, round).got(RejectUpdate)
    assert not syncer.got(AcceptUpdate)


def test_request_is_repeated_after_reconnecting():
    syncer, round = at_first_round(3)
    held = tuple(syncer.rounds.current)
    syncer.lose(1)
    assert asked(syncer.join(1, held=held)) == [(0, (1,))]
    assert syncer.answer(1, round).got(AcceptUpdate)


def test_answered_request_is_not_repeated():
    syncer, round = at_first_round(3)
    held = tuple(syncer.rounds.current)
    syncer.answer(1, round).lose(1)
    assert asked(syncer.join(1, held=held)) == []
    assert not syncer.answer(0, round).got(MergeRound)
    (merge,) = syncer.answer(2, round).got(MergeRound)
    assert len(merge.participants) == 3


def test_request_is_repeated_after_an_unnoticed_disconnect():
    syncer, _ = at_first_round(2)
    assert asked(syncer.join(1, held=tuple(syncer.rounds.current))) == [(0, (1,))]


def test_restarted_learner_replaces_its_previous_process():
    syncer, round = at_first_round(2)
    syncer.join(1, incarnation="b", g=4)
    assert not asked(syncer)  # the new process has no fragments yet
    assert syncer.rounds.members[1].steps == 0
    assert syncer.answer(0, round).got(MergeRound)  # the round does not wait for it


def test_no_update_is_requested_from_joining_learner():
    syncer, round = at_first_round(2)
    syncer.join(2).acknowledge(2, 0)
    syncer.step(2, 500)
    assert not asked(syncer)
    assert syncer.rounds.outer_step == 4
    syncer.answer(2, round)
    assert not syncer.got(AcceptUpdate)


def test_no_update_is_requested_during_full_download():
    syncer = Syncer(2)
    syncer.send(1, ms.NeedFull(fragment_index=1)).step(0, 4)
    assert unanswered(syncer.rounds, syncer.rounds.open_rounds.opened[0]) == [0]
    assert (0, (1,)) in asked(syncer.acknowledge(1, 1))


def test_version_applied_just_after_reconnecting_needs_no_full_download():
    old, new = ms.Version(1, 4), ms.Version(1, 8)
    recovered = Recovered(held=[new], merged=[{}], known_learners=[0], gone_learners=[], started=True)
    rounds = Rounds(SyncerConfig(num_fragments=1, total_steps=99), incarnation=2, recovered=recovered)

    def publication_after(message):
        return next(one.message for one in rounds.handle(0, message, 0.0) if isinstance(one.message, ms.Publication))

    hello = ms.Hello(incarnation="a", host="", shapes=(("w", (4,)),), constants_digest="", total_steps=99,
                     num_shards=None, library_version="", global_step=8, held=(old,))  # fmt: skip
    request = LocalFragment(0, version=new).publish(publication_after(hello), 0)
    assert publication_after(request).base == new


def test_no_update_is_requested_before_first_step():
    syncer, _ = at_first_round(2)
    syncer.join(2).heal(2)
    assert not asked(syncer)
    assert asked(syncer.step(2, 5)) == [(0, (2,))]  # its first step: asked while the round is open


def test_rounds_ignore_idle_learners():
    syncer, round = at_first_round(2)
    syncer.now = 29.0
    syncer.step(0, 5).answer(0, round)
    assert syncer.rounds.wake_at == 30.0
    assert not syncer.tick(29.9).got(MergeRound)
    assert syncer.tick(30.0).got(MergeRound)
    syncer.merge_all().acknowledge(0)
    assert (0, (0,)) in asked(syncer.step(0, 8))
    syncer.acknowledge(1)
    syncer.now = 50.0
    assert (0, (1,)) in asked(syncer.step(1, 5))  # until its next step


def test_idle_learner_does_not_lower_the_quorum():
    syncer, round = at_first_round(2, min_quorum=2)
    syncer.now = 29.0
    syncer.step(0, 5).answer(0, round)
    assert syncer.tick(30.0).got(DiscardRound)
    assert syncer.rounds.waits_for(30.0) == {"learners_needed": 2, "learners_here": 1}


def test_slow_steps_do_not_make_a_learner_idle():
    syncer = Syncer(1)
    syncer.step(0, 2, step_seconds=20.0)
    assert syncer.tick(199.0).rounds.present(199.0)
    assert not syncer.tick(200.0).rounds.present(200.0)


def test_no_update_is_requested_until_last_merge_is_applied():
    syncer, round = at_first_round(2, max_grace_seconds=0)
    syncer.answer(0, round).merge_all()  # learner 1 was late
    syncer.step(0, 8).step(1, 8)
    assert (0, (1,)) in asked(syncer) or unanswered(syncer.rounds, syncer.rounds.open_rounds.opened[0]) == [1]
    assert (0, (0,)) in asked(syncer.acknowledge(0, 0))


def test_published_fragment_includes_update_ids_and_round_id():
    syncer, round = at_first_round(2)
    syncer.answer(0, round, update_id="x").answer(1, round, steps=0).merge_all()
    ((learner_ids, publication),) = syncer.got(ms.Publication)
    assert (learner_ids, publication.fragment_index) == ((0, 1), 0)
    assert (publication.version, publication.base) == (Version(1, 4), FIRST)
    assert (0, "x") in publication.merged_updates
    assert publication.closed_round == round


def test_fragment_is_not_published_during_its_merge():
    # The merge may already have replaced the value, which would then be sent under the previous version.
    syncer, round = at_first_round(2)
    syncer.answer(0, round).answer(1, round)
    syncer.lose(0).join(0, held=(Version(0, 0), syncer.rounds.current[1]))
    assert syncer.got(ms.Publication) == []
    publications = syncer.merge_all().got(ms.Publication)
    assert {publication.version for _, publication in publications} == {Version(1, 4)}
    assert set(syncer.recipients(ms.Publication)) == {0, 1}


def test_joining_learner_does_not_receive_fragment_during_merge():
    # The grace window expires without a tick, so the joining learner's event closes the round.
    syncer, round = at_first_round(3)
    syncer.lose(2).answer(0, round)
    assert syncer.open_round(0) == round
    syncer.now = 1000.0
    syncer.join(2)
    assert [action.round for action in syncer.got(MergeRound)] == [round]
    assert all(publication.fragment_index != 0 for _, publication in syncer.got(ms.Publication))


def test_next_fragment_version_is_sent_only_after_ack():
    syncer, round = at_first_round(2, max_grace_seconds=0)
    syncer.answer(0, round).merge_all().acknowledge(0)
    for g in (8, 12):  # learner 1 acknowledges nothing
        syncer.step(0, g)
        finish_round(syncer, 0, [0])
    ((_, publication),) = [sent for sent in syncer.acknowledge(1, 0).got(ms.Publication) if 1 in sent.learner_ids]
    assert (publication.version, publication.base) == (Version(1, 12), Version(1, 4))


def test_full_fragment_is_sent_on_request():
    syncer, round = at_first_round(2)
    syncer.answer(0, round).answer(1, round).merge_all()
    ((learner_ids, publication),) = syncer.send(1, ms.NeedFull(fragment_index=0)).got(ms.Publication)
    assert (learner_ids, publication.version, publication.base) == ((1,), Version(1, 4), None)


def test_overwrite_mode_rejects_outdated_updates():
    syncer, round = at_first_round(2, on_arrival="overwrite", max_grace_seconds=0)
    syncer.answer(0, round).merge_all().acknowledge(0).acknowledge(1)
    for g in (8, 12):
        syncer.step(0, g).step(1, g)
        newest = syncer.open_round(0)
        if g == 8:
            finish_round(syncer, 0, [0])
            syncer.acknowledge(1)
    syncer.answer(1, newest, anchor=FIRST)
    assert syncer.got(RejectUpdate)
    assert not syncer.got(AcceptUpdate)
    assert 1 in syncer.rounds.open_rounds.opened[0].answered
    ((learner_ids, publication),) = syncer.got(ms.Publication)
    assert (learner_ids, publication.version, publication.base) == ((1,), Version(1, 8), None)
    assert 1 in {member.learner_id for member in syncer.rounds.present(0.0)}
    assert syncer.answer(0, newest, anchor=Version(1, 4)).got(AcceptUpdate)[0].stale_anchor


@pytest.mark.parametrize(("on_arrival", "outcome"), [("overwrite", RejectUpdate), ("carry", AcceptUpdate)])
def test_final_round_does_not_let_an_outdated_update_undo_the_previous_merge(on_arrival, outcome):
    syncer, round = at_first_round(2, on_arrival=on_arrival, max_grace_seconds=0)
    syncer.answer(0, round).merge_all().acknowledge(0)
    syncer.step(0, 4, finished=True).step(1, 4, finished=True)
    assert syncer.rounds.open_rounds.opened[0].final
    assert syncer.answer(1, syncer.open_round(0), anchor=FIRST).got(outcome)


# Timing and invalid input


@pytest.mark.parametrize(
    ("overlap_steps", "step", "quorum", "sync", "fraction", "most", "expected"),
    [
        (2, 1.0, 0.5, 0.25, 0.8, 10.0, 1.0),  # 0.8 * (2 - 0.75)
        (2, 1.0, 1.5, 0.5, 0.8, 10.0, 0.0),  # no slack
        (2, 1.0, 3.0, 2.0, 0.8, 10.0, 0.0),  # negative slack
        (4, 10.0, 1.0, 1.0, 0.8, 10.0, 10.0),  # 30.4, capped
        (1, 2.0, 0.0, 0.0, 1.0, 10.0, 2.0),
    ],
)
def test_grace_window_matches_paper_formula(overlap_steps, step, quorum, sync, fraction, most, expected):
    pace = Pace(SyncerConfig(overlap_steps=overlap_steps, grace_fraction=fraction, max_grace_seconds=most))
    pace.quorum_seconds.add(quorum)
    pace.sync_seconds.add(sync)
    assert pace.grace_seconds(step, answer_seconds=0.0, interval_seconds=1.0) == pytest.approx(expected)


def test_effective_interval_grows_when_rounds_fall_behind():
    syncer = Syncer(1, num_fragments=1, sync_every=4)
    assert syncer.rounds.effective_sync_every == 4
    for g in (4, 12, 20, 28, 36):  # the second step of each pair finds the round still open
        syncer.step(0, g).step(0, g + 4)
        finish_round(syncer, 0, [0])
        if 0 in syncer.rounds.open_rounds.opened:
            finish_round(syncer, 0, [0], steps=0)
    assert syncer.rounds.effective_sync_every > 5


@pytest.mark.parametrize(
    "happens",
    [
        lambda rounds: rounds.handle(9, ms.Goodbye(reason=""), 0.0),
        lambda rounds: rounds.handle(9, make_progress(99, 9, 1.0, finished=True), 0.0),
        lambda rounds: rounds.handle(0, ms.Applied(fragment_index=77, version=FIRST, digest=""), 0.0),
        lambda rounds: rounds.handle(0, ms.Applied(fragment_index=0, version=Version(1, 99), digest=""), 0.0),
        lambda rounds: rounds.handle(0, ms.NeedFull(fragment_index=-1), 0.0),
        lambda rounds: rounds.handle(0, ms.Stop(reason="what no learner says"), 0.0),
        lambda rounds: rounds.merged(RoundId(7, 7), 0.0),
        lambda rounds: rounds.saved(0.0),
    ],
)
def test_invalid_messages_are_ignored(happens):
    syncer, round = at_first_round(2)
    t = syncer.rounds.outer_step
    assert happens(syncer.rounds) == []
    assert (syncer.rounds.outer_step, syncer.open_round(0)) == (t, round)


def test_zero_step_time_does_not_raise():
    syncer, round = at_first_round(1)
    syncer.now = 5.0
    syncer.answer(0, round).merge_all().acknowledge(0)
    syncer.step(0, 9, step_seconds=5e-324)
    assert len(syncer.rounds.open_rounds.opened) <= SyncerConfig().max_open_rounds


def test_learner_whose_eviction_is_undone_learns_that_its_update_was_merged():
    syncer, round = at_first_round(2)
    held = list(syncer.rounds.current)
    syncer.answer(0, round).answer(1, round, update_id="merged").merge_all()
    syncer.lose(1, permanently=True).join(1, held=held, g=4)
    (publication,) = (sent.message for sent in syncer.got(ms.Publication) if sent.message.fragment_index == 0)
    assert publication.merged_updates == ((1, "merged"),)


def test_learner_that_becomes_too_late_at_the_very_end_is_told_to_discard_its_work():
    syncer = Syncer(2)
    syncer.step(1, 2).step(1, 2, finished=True)
    syncer.rounds.members[1].begin_delivery(syncer.now)
    syncer.rounds.members[1].standing = Standing.TOO_LATE
    syncer.step(0, 2, finished=True)
    assert syncer.rounds.open_rounds.opened[0].final
    assert syncer.recipients(ms.UpdateRefused) == [1]


def test_work_is_discarded_only_after_the_merge_of_an_update_that_a_round_holds():
    syncer, round_id = at_first_round()
    syncer.answer(1, round_id).step(1, 6).step(1, 6, finished=True)
    syncer.rounds.members[1].begin_delivery(syncer.now)
    syncer.rounds.members[1].standing = Standing.TOO_LATE
    assert syncer.tick(0.1).recipients(ms.UpdateRefused) == []
    assert syncer.answer(0, round_id).recipients(ms.UpdateRefused) == []
    assert syncer.merge_all().recipients(ms.UpdateRefused) == [1]
