"""Tests that lost work is reported with the reason for which it was discarded."""

import math

import pytest
from pairs.jobs import Job, Machine
from pairs.runs import JobRun

from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.messages import Goodbye
from hf_diloco.protocol.syncer.membership.member_states import Standing
from hf_diloco.syncer.status.accounting import Account

pytestmark = pytest.mark.fast


def start(num_steps, **link):
    machines = Machine(step_seconds=1, num_examples=9000), Machine(step_seconds=1, num_examples=9000, **link)
    return JobRun(Job(unit="steps", length=num_steps, machines=machines, num_fragments=1))


def second_learner_after(run):
    run.run(until=2000)
    return run.syncer.ledger.status({}, run.now).learners[1]


def test_learner_that_was_apart_for_too_long_is_not_called_faulty():
    run = start(300)
    run.at(10, lambda: run.cut(1, 250))
    row = second_learner_after(run)
    assert row.tokens_lost_by_reason == {"apart": row.tokens_lost}
    assert (row.resets, row.updates_refused) == (0, 0)


def test_learner_that_is_set_aside_loses_its_work_to_its_link():
    row = second_learner_after(start(150, upload_seconds=3000, download_seconds=600))
    assert row.tokens_lost_by_reason == {"slow_link": row.tokens_lost}


def test_crash_interrupts_work_and_a_pause_does_not_lower_the_speed():
    run = start(80)
    run.at(10, lambda: run.pause(1, 20))
    run.at(50, lambda: run.crash(1, math.inf))
    row = second_learner_after(run)
    assert row.tokens_lost_by_reason == {"interrupted": row.tokens_lost}
    assert row.mean_tokens_per_second == pytest.approx(1, rel=0.02)


def test_reasons_of_all_processes_survive_a_checkpoint():
    # An earlier release has stored 10 discarded tokens without a reason.
    account = Account(0, incarnation="a", trained={"a": 100, "b": 7}, overwritten={"a": 10}, dropped={"a": 30})
    account.record_end(Standing.COUNTS, Goodbye(reason="", is_eviction=True))
    account.connect("b")
    account.record_end(Standing.COUNTS)
    account.has_ended = True
    expected = {"evicted": 70, "merges_lost": 20, "unknown": 10, "run_ended": 7}
    assert Account(**account.save()).tokens_lost_by_reason() == expected


def test_every_reason_is_explained_and_every_standing_has_one():
    assert all(reason.cause and reason.remedy for reason in DiscardReason)
    assert [one for one in Standing if one.discard_reason is DiscardReason.UNKNOWN] == [Standing.COUNTS]
