"""Tests for when the syncer sends a new schedule, and for when a learner that has finished ends the run."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.protocol.messages import Hello, ScheduleApplied
from hf_diloco.protocol.saved_work import SavedWork, Work
from hf_diloco.protocol.schedule import Schedule
from hf_diloco.protocol.syncer.damping.damper import Damper
from hf_diloco.protocol.syncer.membership.member_states import Event
from hf_diloco.protocol.syncer.membership.members import HeldFragment, Member, Members
from hf_diloco.protocol.syncer.progress.schedules import Schedules

pytestmark = pytest.mark.fast

HELLO = Hello(
    incarnation="a", host="", shapes=(), constants_digest="", total_steps=1, num_shards=None, library_version="",
    global_step=0, held=(),
)  # fmt: skip


def add_learners(members, *step_seconds):
    for seconds in step_seconds:
        member = Member(len(members), "a", [], steps=1, tokens=10, step_seconds=seconds, progressed_at=0.0)
        member.transition(Event.START_SENT)
        members[member.learner_id] = member
    members.refresh(0.0)


def start(**settings):
    config = SyncerConfig(**settings)
    members = Members(config)
    whole_steps = SimpleNamespace(adapt=lambda learner_id, schedule: schedule)
    schedules = Schedules(config, members, whole_steps, Damper(config, members, 0))
    assert schedules.join(0, HELLO, Schedule(), Schedule()) is None
    return members, schedules


def at(progress):
    return Schedule(progress=progress, progress_per_step=0.02 if progress else 0.0)


def apply(schedules, progress=0.0):
    message = schedules.review(0, at(progress), 0.0)
    assert schedules.review(0, at(progress), 0.0) is None, "one is in flight"
    schedules.acknowledge(0, ScheduleApplied(schedule=message.schedule, at_step=message.at_step))
    return message.schedule


@pytest.mark.parametrize(("seconds", "other_steps", "expected"), [(9, 0, 0.9), (11, 0, 0.4), (9, 1, 0.4)])
def test_schedule_of_a_checkpoint_holds_while_others_may_bring_theirs(seconds, other_steps, expected):
    members, schedules = start(link_timeout_seconds=10)
    add_learners(members, 1)
    members[1] = Member(1, "b", [], steps=other_steps)
    hello = replace(HELLO, saved_work=SavedWork(HELLO.incarnation, "", 1, Work(), 0.0, 1.0))
    first = schedules.join(0, hello, Schedule(), Schedule(progress=0.9))
    schedules.acknowledge(0, ScheduleApplied(schedule=first.schedule, at_step=1))
    assert schedules.review(0, at(0.4), seconds).schedule.progress == expected


@pytest.mark.parametrize("progress", [0.3, 0.4, 0.5])
def test_learner_keeps_its_estimate_of_the_speed_until_all_have_reported_to_a_new_syncer(progress):
    members, schedules = start()
    add_learners(members, 1, 1)
    members[1].steps = 0
    members.refresh(0.0)
    schedules.join(0, replace(HELLO, schedule=(at(0.4), 1)), Schedule(), at(0.3))
    schedule = schedules.review(0, Schedule(progress=progress, progress_per_step=0.005), 0.0).schedule
    assert (schedule.progress, schedule.progress_per_step) == (max(progress, 0.4), 0.02)


def test_weight_decay_follows_the_working_learners():
    members, schedules = start()
    add_learners(members, 1, 1, 2, 2, 50)
    assert apply(schedules).decay_factor == 0.5, "the slowest one does not count"
    members[1].transition(Event.DISCONNECTS)
    members[2].transition(Event.FINISHES)
    members.refresh(0.0)
    assert apply(schedules).decay_factor == pytest.approx(0.5**0.5)


@pytest.mark.parametrize(("settings", "expected"), [({}, 3), ({"merge": "rda"}, 1)])
def test_only_the_default_rule_clips_the_working_learners_together(settings, expected):
    members, schedules = start(**settings)
    add_learners(members, 1, 1, 1)
    assert apply(schedules).num_clipped_together == expected


@pytest.mark.parametrize(
    ("settings", "num_learners", "expected"),
    [({}, 3, 3), ({}, 1, 1), ({"merge": "rda"}, 3, 1), ({"preset": "paper"}, 3, 1)],
)
def test_only_the_default_rule_lengthens_the_memory_of_adam(settings, num_learners, expected):
    members, schedules = start(**settings)
    add_learners(members, *[1] * num_learners)
    assert apply(schedules, progress=0.5).memory_factor == expected


@pytest.mark.parametrize(("expected_learners", "decay_factor"), [(1, 1.0), (2, 0.5**0.5), (16, 0.25)])
def test_given_number_of_learners_fixes_the_weight_decay(expected_learners, decay_factor):
    members, schedules = start(expected_learners=expected_learners, merge="rda", weight_decay_exponent=0.5)
    add_learners(members, 1, 1, 1, 1)
    assert schedules.review(0, at(0.0), 0.0) is None
    assert apply(schedules, 0.1).decay_factor == pytest.approx(decay_factor), "the four that work would give 0.5"


def test_progress_is_sent_only_if_the_learner_would_mispredict_it():
    members, schedules = start(total_tokens=1000)
    add_learners(members, 1, 1)
    assert apply(schedules, 0.02).progress_per_step == 0.02
    members[0].steps, members[0].tokens = 20, 200
    assert schedules.review(0, at(0.4), 0.0) is None
    assert apply(schedules, 0.3).progress == 0.3, "work was lost"


def test_progress_is_announced_to_a_learner_that_pauses():
    members, schedules = start()
    add_learners(members, 1, 1)
    assert schedules.take_paused(0.1, 1.5) == []
    assert schedules.take_paused(0.2, 3.0) == [members[0], members[1]]
    assert schedules.take_paused(0.2001, 4.0) == []


@pytest.mark.parametrize(("merged_steps", "progress"), [(0, 0.4), (1, 0.3)])
def test_absent_learner_adds_no_speed_and_holds_the_progress_only_if_it_may_train(merged_steps, progress):
    members, schedules = start(total_tokens=1000)
    add_learners(members, 1, 1)
    apply(schedules, 0.4)
    members[1].fragments = [HeldFragment(merged_steps=merged_steps)]
    members[1].transition(Event.DISCONNECTS)
    members.refresh(0.0)
    schedule = schedules.review(0, Schedule(progress=0.3, progress_per_step=0.01), 0.0).schedule
    assert (schedule.progress, schedule.progress_per_step) == (progress, 0.01)
