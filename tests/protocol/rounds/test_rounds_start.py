"""Tests for starting a run and scheduling fragments."""

import pytest
from rounds_by_hand import FIRST, Syncer, finish_round

from hf_diloco import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.schedule import TrainingSpec
from hf_diloco.protocol.syncer.merging.due_fragments import DueFragments

pytestmark = pytest.mark.fast


# Starting


def test_initial_values_are_requested_from_first_learner():
    syncer = Syncer().join(3)
    assert syncer.recipients(ms.SendValues) == [3]
    assert not syncer.got(ms.Publication)
    syncer.save()
    assert [publication.base for _, publication in syncer.got(ms.Publication)] == [None, None]


def test_sending_full_fragment_respects_transfer_window():
    syncer = Syncer(1, num_fragments=8)
    current, fragments = syncer.rounds.current, syncer.rounds.members[0].fragments
    for index in range(6):
        fragments[index].in_flight = current[index]
    assert not syncer.send(0, ms.NeedFull(fragment_index=0)).got(ms.Publication), "5 are on their way, 4 are enough"
    assert not syncer.acknowledge(0, 1).got(ms.Publication)
    ((_, publication),) = syncer.acknowledge(0, 2).got(ms.Publication)
    assert publication.fragment_index == 0


def test_next_learner_initializes_if_the_first_dies():
    syncer = Syncer().join(3)
    assert not syncer.join(5).got(ms.SendValues)
    assert syncer.lose(3).recipients(ms.SendValues) == [5]
    assert syncer.save().got(ms.Publication)


def test_initial_values_are_requested_again_after_reconnect():
    syncer = Syncer().join(3).join(3)
    assert syncer.recipients(ms.SendValues) == [3]


def test_training_waits_for_expected_learners():
    syncer = Syncer(expected_learners=2).join(0).save()
    assert not syncer.heal(0).got(ms.Start)
    assert not syncer.join(1).got(ms.Start)
    assert not syncer.acknowledge(1, 0).got(ms.Start)
    assert syncer.acknowledge(1, 1).recipients(ms.Start) == [0, 1]


def test_training_starts_after_the_start_timeout():
    syncer = Syncer(expected_learners=2, start_timeout_seconds=60).join(0)
    syncer.now = 5.0
    syncer.save().heal(0)
    assert syncer.rounds.wake_at == 65.0
    assert not syncer.tick(64.9).got(ms.Start)
    assert syncer.tick(65.0).recipients(ms.Start) == [0]


def test_late_joiner_starts_once_it_has_all_fragments():
    syncer = Syncer(1).join(1)
    assert not syncer.got(ms.Start)
    assert syncer.heal(1).recipients(ms.Start) == [1]


def test_lost_start_message_is_resent():
    syncer = Syncer().join(0).save().heal(0)
    assert syncer.got(ms.Start)
    syncer.lose(0)
    assert syncer.join(0, held=(FIRST, FIRST)).recipients(ms.Start) == [0]


def test_joining_learner_downloads_four_fragments_at_a_time():
    syncer = Syncer(1, num_fragments=8, sync_every=8).join(1)
    assert len(syncer.got(ms.Publication)) == 4
    syncer.acknowledge(1, 0)
    assert [publication.fragment_index for _, publication in syncer.got(ms.Publication)] == [4]


# Scheduling


@pytest.mark.parametrize(("num_fragments", "sync_every"), [(24, 24), (8, 24), (5, 12), (6, 4), (1, 7)])
def test_fragments_are_merged_on_schedule(num_fragments, sync_every):
    syncer = Syncer(1, num_fragments=num_fragments, sync_every=sync_every)
    for fragment in list(syncer.rounds.open_rounds.opened):
        finish_round(syncer, fragment, [0])  # due at t = 1
    due = {}
    for g in range(2, 2 * sync_every + 2):
        for _, ask in syncer.step(0, g).got(ms.Ask):
            due.setdefault(g, []).append(ask.fragment_index)
            syncer.answer(0, ask.round, ask.fragment_index).merge_all().acknowledge(0)
    for g in range(sync_every, 2 * sync_every):
        expected = [p for p in range(num_fragments) if p * sync_every // num_fragments == g % sync_every]
        assert sorted(due.get(g, [])) == expected, g


def test_default_schedule_merges_more_often_early_in_training():
    def num_due(**settings):
        due, counts = DueFragments(SyncerConfig(**settings)), []
        for step in range(1, 501):
            due.clear()
            due.advance(step - 1, step)
            counts.append(len(due))
        return counts

    assert set(num_due(sync_every=24)) == {1}
    closer = num_due()
    assert set(closer[:15]) == {24}
    assert sum(closer[159:169]) == pytest.approx(10 * 24 / (165 / 16), abs=1)  # a sixteenth of 165 apart
    assert set(closer[384:]) == {1}


@pytest.mark.parametrize(
    ("num_learners", "uses_muon", "step", "interval"),
    [
        (4, False, 256, 16),
        (5, False, 250, 10),
        (15, False, 450, 2),
        (17, False, 1024, 4),
        (2, True, 256, 1),
        (2, True, 6000, 23.4375),
        (2, True, 10_000, 24),
    ],
)
def test_frequent_merges_end_later_with_many_learners_or_muon(num_learners, uses_muon, step, interval):
    due = DueFragments(SyncerConfig())
    due.adapt(num_learners, TrainingSpec(uses_muon=uses_muon))
    due.adapt(1)  # a learner returns after all have left
    due.advance(step - 1, step)
    assert due.interval == interval
    assert len(due) == pytest.approx(24 / interval, abs=1)


@pytest.mark.parametrize(("min_quorum", "t"), [(1, 9), (2, 6), (3, 3)])
def test_outer_step_is_the_kth_largest_global_step(min_quorum, t):
    syncer = Syncer(3, min_quorum=min_quorum)
    syncer.step(0, 3).step(1, 9).step(2, 6)
    assert syncer.rounds.outer_step == t
    syncer.lose(1)  # the fastest learner is gone, but the outer step must not decrease
    assert syncer.rounds.outer_step >= t


def test_outer_step_is_monotonic_with_fewer_than_k_learners():
    syncer = Syncer(2, min_quorum=2)
    syncer.step(0, 9)
    assert syncer.rounds.outer_step == 1
    assert syncer.lose(1).rounds.outer_step == 9
    syncer.join(1, held=(FIRST, FIRST), g=5).step(1, 6)
    assert syncer.rounds.outer_step == 9


def test_skipping_steps_opens_one_round_per_fragment():
    syncer = Syncer(1)
    syncer.step(0, 23)
    assert [(round.fragment_index, round.outer_step) for round in syncer.rounds.open_rounds.opened.values()] == [
        (0, 20),
        (1, 22),
    ]


def test_rescheduled_fragment_keeps_its_queue_position():
    syncer = Syncer(1, num_fragments=4, sync_every=4, overlap_steps=1)
    syncer.step(0, 4)
    first = next(iter(syncer.rounds.open_rounds.opened))
    syncer.step(0, 11)  # the others are queued, each of them twice
    order = [first]
    while len(order) < 5:
        fragment = next(iter(syncer.rounds.open_rounds.opened))
        finish_round(syncer, fragment, [0])
        order.append(next(iter(syncer.rounds.open_rounds.opened)))
    assert order == [1, 2, 3, 0, 1]
    assert [version.outer_step for version in syncer.rounds.current] == [8, 1, 10, 11]


def test_open_round_does_not_block_other_fragments():
    syncer = Syncer(1, num_fragments=2, sync_every=4)
    syncer.step(0, 4)
    slow = syncer.open_round(0)
    finish_round(syncer, 1, [0])
    for g in (6, 10, 14):
        syncer.step(0, g)
        finish_round(syncer, 1, [0])
        assert syncer.open_round(0) == slow
    assert syncer.rounds.current[1].outer_step == 14


def test_number_of_open_rounds_is_limited():
    syncer = Syncer(1, num_fragments=12, sync_every=12, overlap_steps=2)
    syncer.step(0, 12)
    assert len(syncer.rounds.open_rounds.opened) == 2  # tau, until round times are measured
    syncer.now += 30.0
    finish_round(syncer, next(iter(syncer.rounds.open_rounds.opened)), [0])
    syncer.step(0, 24)
    assert len(syncer.rounds.open_rounds.opened) == SyncerConfig().max_open_rounds


# Status


def test_status_reports_unresponsive_learner_before_idle_timeout():
    syncer = Syncer(2)
    one = syncer.rounds.members[1]
    assert (one.state(4.9), one.note(4.9)) == ("training", "")
    assert (one.state(8.0), one.note(8.0)) == ("training", "no step for 8 s (evaluating, saving, compiling or stuck)")
    syncer.now = 10.0
    syncer.step(1, 2, step_seconds=20.0)
    assert one.note(60.0) == "", "its steps take so long"


def test_merge_is_extra_only_early_in_the_run_and_within_the_sync_interval():
    due = DueFragments(SyncerConfig(num_fragments=1))
    due.advance(99, 100)
    assert [due.is_extra(last_step, 100) for last_step in (99, 77, 76)] == [True, True, False]
    due.advance(399, 400)
    assert not due.is_extra(399, 400)
