"""Tests for measurements with a busy receiver, and during a transfer."""

import json
import time

import pytest

from hf_diloco.links.inbox import decode
from hf_diloco.links.transports import Arrival
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.link_meter import LinkMeter, forwarded, stamped, with_arrival
from hf_diloco.protocol.message_json import to_wire

pytestmark = pytest.mark.fast

MESSAGE = ms.Ask(round=ms.RoundId(1, 1), fragment_index=0)
DELAY = 5000.0  # the latency plus the offset between the clocks


def send_payload(meter, sent_at, seconds):
    meter.record(stamped(MESSAGE, 100, sent_at), DELAY + sent_at + seconds)
    return meter.seconds_per_byte


def send_small(meter, sent_at, payload_sent_at, late_seconds=0.0):
    meter.record(stamped(MESSAGE, 0, sent_at, None, (payload_sent_at, 100)), DELAY + sent_at + late_seconds)
    return meter.seconds_per_byte


@pytest.fixture
def meter():
    """A meter that expects a payload to take 2 s."""
    meter = LinkMeter()
    meter.record(stamped(MESSAGE, 0, 0), DELAY)
    for sent_at in (10, 20, 30):
        send_payload(meter, sent_at, 2)
    return meter


def test_wait_for_a_busy_receiver_is_not_measured(meter):
    for sent_at in (40, 50, 60):
        meter.record(with_arrival(stamped(MESSAGE, 100, sent_at), DELAY + sent_at + 1), DELAY + sent_at + 9)
    assert meter.seconds_per_byte == 0.01


def test_link_stamps_the_arrival_with_its_own_clock():
    document = json.loads(json.dumps(to_wire(with_arrival(stamped(MESSAGE, 0, 1.0, None, (0.5, 7)), -1.0))))
    before = time.monotonic()
    stamp = decode(0, Arrival(document, None, print, 0)).message.stamp
    assert before <= stamp.arrived_at <= time.monotonic()
    assert stamp.last_payload == (0.5, 7)


def test_arrival_at_a_shard_is_converted_to_the_clock_of_the_coordinator():
    at_shard = with_arrival(stamped(MESSAGE, 100, 0), 700)
    assert forwarded(at_shard, ms.Stamp(703, 0, arrived_at=50)).stamp.arrived_at == 47


def test_estimate_follows_an_overdue_transfer_and_recovers(meter):
    assert [send_small(meter, now, 100) for now in (104.9, 106, 108, 151)] == [0.02, 0.05, 0.07, 0.5]
    assert send_payload(meter, 100, 60) == 0.6
    assert send_small(meter, 900, 100) == 0.6
    assert send_payload(meter, 1000, 2) == 0.02


@pytest.mark.parametrize(("next_seconds", "expected"), [(2, 0.02), (10, 0.1)])
def test_one_stall_is_not_extrapolated_until_the_next_transfer_confirms_it(meter, next_seconds, expected):
    assert send_small(meter, 111, 100) == send_payload(meter, 100, 10) == 0.1
    assert [meter.num_full_transfers(count) for count in (1, 4, 20)] == pytest.approx([1, 1, 4])
    assert send_payload(meter, 200, next_seconds) == expected
    assert meter.num_full_transfers(20) == 20


def test_later_payloads_do_not_hide_an_overdue_one(meter):
    assert [send_small(meter, now, now - 1) for now in (101, 111)] == [0.02, 0.1]


def test_payload_that_waits_for_earlier_ones_is_not_overdue(meter):
    for number in range(10):
        assert send_small(meter, 101 + 2 * number, 101) == 0.02
        send_payload(meter, 100, 2 + 2 * number)


def test_late_small_message_does_not_make_a_payload_overdue(meter):
    assert send_small(meter, 101, 100, late_seconds=60) == 0.02


def test_payload_that_was_lost_with_its_connection_is_not_awaited(meter):
    send_small(meter, 101, 100)
    meter.reconnect()
    assert [send_small(meter, now, 100) for now in (110, 900)] == [0.02, 0.02]


def test_payload_that_may_wait_in_a_shard_is_not_awaited(meter):
    meter.set_layout(4, 2)
    assert send_small(meter, 900, 100) == 0.02


@pytest.mark.parametrize(("sent_at", "expected"), [((100, 100, 100), 0.02), ((100, 105.9, 105.95), 0.0)])
def test_payloads_that_arrive_together_show_a_fast_link_only_if_they_were_not_queued(meter, sent_at, expected):
    for time_sent, arrived_at in zip(sent_at, (105.8, 105.9, 106), strict=True):
        send_payload(meter, time_sent, arrived_at - time_sent)
    assert meter.seconds_per_byte == pytest.approx(expected, abs=0.001)


@pytest.mark.parametrize(("seconds", "expected"), [(1.1, 0.011), (0.9, 0.0145)])
def test_queued_payloads_can_show_that_a_link_has_become_faster(meter, seconds, expected):
    for number in range(3):
        send_payload(meter, 100, 2 + number * seconds)
    assert meter.seconds_per_byte == pytest.approx(expected)
