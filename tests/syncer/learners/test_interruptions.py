"""Tests in virtual time that a run ends although a learner's connections break before its uploads arrive."""

import pytest
from tools.simulate.test_virtual_run import Counting

from hf_diloco import SyncerConfig
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.tools.simulate.virtual_network import Speed
from hf_diloco.tools.simulate.virtual_run import VirtualRun

pytestmark = pytest.mark.fast

STEADY = Speed(step_seconds=10.0)
BREAKS_EVERY = 35  # seconds


def with_breaking_link(num_learners, breaks_until, data=None, record=lambda kind, **fields: None, **length):
    """Return a run whose last learner, after a few steps, loses each connection before an upload can finish."""
    config = SyncerConfig(num_fragments=1, sync_every=4, wire_format="fp32", expected_learners=num_learners, **length)
    run = VirtualRun(config, [Counting() for _ in range(num_learners)], [STEADY] * num_learners, record, data=data)
    last = num_learners - 1
    slow = Speed(step_seconds=10.0, upload_bytes_per_second=1)  # an update has 64 bytes
    run.at(55, lambda: run.set_speed(last, slow))
    for seconds in range(60, breaks_until, BREAKS_EVERY):
        run.at(seconds, lambda: run.cut(last, 0))
    run.at(breaks_until, lambda: run.set_speed(last, STEADY))
    return run


def one_epoch(num_steps):
    return DataSpec("data", "random", num_steps, 1, num_epochs=1)


def test_others_train_the_data_that_a_learner_cannot_deliver():
    run = with_breaking_link(2, 2000, one_epoch(40))
    run.run(until=1900)
    assert run.saved_at < 700
    assert run.syncer.data.coverage()[0].num_unread == 0
    assert run.is_over


def test_final_merges_do_not_wait_for_a_learner_that_cannot_deliver():
    run = with_breaking_link(2, 2000, total_steps=20)
    run.run(until=1900)
    assert run.saved_at < 700
    assert run.is_over


def test_learner_takes_part_again_once_a_connection_lasts():
    run = with_breaking_link(2, 600, total_steps=120)
    run.run(until=600)
    tokens_before = run.syncer.ledger.account(1).tokens_merged
    assert not run.syncer.rounds.members[1].can_help
    run.run()
    assert run.syncer.ledger.account(1).tokens_merged > 2 * tokens_before


def test_warning_names_the_breaking_connections():
    texts = []
    run = with_breaking_link(2, 600, record=lambda kind, text="", **fields: texts.append(text), total_steps=120)
    run.run(until=600)
    (warning,) = (text for text in texts if "to help" in text)
    assert "connections keep breaking" in warning


def test_lone_learner_keeps_its_work():
    run = with_breaking_link(1, 900, one_epoch(40))
    run.run(until=1900)
    assert run.is_over
    assert run.syncer.ledger.tokens.lost == 0
    assert run.syncer.data.coverage()[0].num_unread == 0
