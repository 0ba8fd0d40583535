"""Tests for the measurement of links and the choices that follow from it."""

import random
from dataclasses import replace

import pytest
from rounds_by_hand import Syncer
from rounds_learner import make_hello

from hf_diloco.core.settings import SyncerConfig, config_from_stored
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.link_meter import LinkMeter, stamped
from hf_diloco.protocol.syncer.membership.supplier import ReplaceSupplier
from hf_diloco.protocol.syncer.transfers.link_policy import LinkSteps, plan_links

pytestmark = pytest.mark.fast

ASK = ms.Ask(round=ms.RoundId(1, 1), fragment_index=0)


def links(*uploads):
    return {who: LinkSteps(upload, upload / 5) for who, upload in enumerate(uploads)}


def measured(transfers, offset=-5000.0):
    """Return the time per byte, given when each payload of 100 bytes left and arrived. The latency is 1 s."""
    meter = LinkMeter()
    meter.record(stamped(ASK, 0, offset), 1.0)
    for sent_at, arrived_at in transfers:
        meter.record(stamped(ASK, 100, offset + sent_at), arrived_at)
    return meter.seconds_per_byte


def test_meter_excludes_latency_clock_offset_and_queueing():
    assert measured([(0, 11), (0, 21), (0, 31)]) == measured([(0, 11), (50, 61), (90, 101)]) == 0.1


def test_meter_ignores_a_stall_and_follows_a_change():
    assert measured([(0, 60)]) is None
    assert measured([(0, 1), (2, 60), (3, 60)]) == 0
    assert measured([(0, 1), (2, 53), (3, 103)]) == 0.5


@pytest.mark.parametrize(
    ("upload", "expected"),
    [
        (1, ("bf16", "bf16", 24)),
        (10, ("int8", "bf16", 24)),
        (60, ("int4", "int4", 24)),
        (260, ("int2", "int4", 41)),
        (1000, ("int2", "int4", 156)),
    ],
)
def test_precision_is_given_up_before_freshness(upload, expected):
    plan = plan_links(SyncerConfig(), links(upload, upload))
    assert (plan.uploads[0].wire_format, plan.download_format, round(plan.interval)) == expected


def test_each_learner_gets_what_its_link_allows():
    plan = plan_links(SyncerConfig(), links(1, 1, 260, 5000))
    assert [*plan.uploads.values()][1:] == [
        ("bf16", 24, True, None),
        ("int2", 48, False, None),
        ("int2", 792, False, pytest.approx(4.07, abs=0.01)),
    ]


@pytest.mark.parametrize(
    "config",
    [
        SyncerConfig(wire_format="bf16"),
        SyncerConfig(preset="paper"),
        SyncerConfig(preset="low-bandwidth"),
        config_from_stored({"wire_format": "bf16"}),
    ],
)
def test_fixed_format_is_kept(config):
    plan = plan_links(config, links(1, 1, 260))
    assert {plan.download_format, *(one.wire_format for one in plan.uploads.values())} == {config.wire_format}


@pytest.mark.parametrize(("num_fast", "num_slow"), [(2, 2), (3, 1)])
def test_slow_links_do_not_change_the_merges_of_the_others(num_fast, num_slow):
    plan = plan_links(SyncerConfig(), links(*[1000] * num_slow, *[1] * num_fast))
    assert (plan.download_format, plan.interval, plan.uploads[0].is_awaited) == ("bf16", 24, False)


@pytest.mark.parametrize(("rate", "interval"), [(2.4, 24), (2.5, 156)])
def test_slow_link_sets_the_interval_if_most_of_the_work_is_behind_it(rate, interval):
    plan = plan_links(SyncerConfig(), links(1, 1, 1000), rates={0: 1, 1: 1, 2: rate})
    assert round(plan.interval) == interval


def test_two_fast_links_wait_for_eight_slow_ones():
    assert len(plan_links(SyncerConfig(), links(1, 1, *[1000] * 8)).pace_setters) == 10


@pytest.mark.parametrize(("share", "can_help"), [(0.99, False), (1.01, True)])
def test_link_can_help_after_the_speedup_that_the_plan_names(share, can_help):
    speedup = plan_links(SyncerConfig(), links(5000, 1, 1)).uploads[0].needed_speedup
    improved = plan_links(SyncerConfig(), links(5000 / (share * speedup), 1, 1))
    assert (improved.uploads[0].needed_speedup is None) == can_help


def test_lone_learner_keeps_its_precision():
    assert plan_links(SyncerConfig(), links(260)).uploads[0].wire_format == "bf16"


@pytest.mark.parametrize("upload", [3, 12, 15, 75, 1092])
def test_noise_at_a_threshold_changes_the_formats_at_most_once(upload):
    config, generator = SyncerConfig(), random.Random(0)
    plan, choices = None, []
    for _ in range(50):
        plan = plan_links(config, links(1, 1, upload * generator.uniform(0.9, 1.1)), plan)
        choices.append((plan.uploads[2].wire_format, plan.download_format))
    assert sum(choices[index] != choices[index + 1] for index in range(49)) <= 1


def join_with_probes(syncer, who, probe_seconds, **fields):
    syncer.send(who, replace(make_hello("a", 0, ()), shapes=(("weight", (6400,)),), **fields))
    sent_at = syncer.now
    syncer.send(who, stamped(ms.Probe(), 0, sent_at))
    for seconds in probe_seconds:
        syncer.now += seconds
        syncer.send(who, stamped(ms.Probe(num_bytes=100), 100, sent_at))


@pytest.mark.parametrize(
    ("first_probes", "second", "is_replaced"),
    [
        ([1, 1, 1], {"weights_digest": "same"}, True),
        ([1, 1, 1], {"weights_digest": "other"}, False),
        ([1, 1, 1], {"weights_digest": "same", "resumed_at": 5}, False),
        ([0.09, 5, 0.09], {"weights_digest": "same"}, False),  # a busy host
    ],
)
def test_faster_learner_with_the_same_weights_takes_over_the_initial_upload(first_probes, second, is_replaced):
    syncer = Syncer()
    join_with_probes(syncer, 0, first_probes, weights_digest="same")
    join_with_probes(syncer, 1, [0, 0, 0], **second)
    assert syncer.actions == ([ReplaceSupplier(0, 1), ms.Send((1,), ms.SendValues())] if is_replaced else [])


@pytest.mark.parametrize(("share", "is_replaced"), [(0, True), (0.1, True), (1, False)])
def test_supplier_is_replaced_only_if_the_syncer_lacks_its_base_model(share, is_replaced):
    syncer = Syncer()
    join_with_probes(syncer, 0, [1, 1, 1], weights_digest="same", has_base_files=True)
    join_with_probes(syncer, 1, [0, 0, 0], weights_digest="same")
    assert syncer.actions == []
    found = (("weight", int(share * 6400)),)
    assert syncer.rounds.supplier.request_rest(dict(found), syncer.now) == ms.Send((0,), ms.SendValues(omitted=found))
    assert (ReplaceSupplier(0, 1) in syncer.rounds.tick(syncer.now)) is is_replaced
