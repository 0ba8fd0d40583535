"""Measures the bandwidth of one direction of a link, at its receiving end. Performs no I/O.

The sender stamps messages with its own clock. The delay of a message without a payload is the latency plus the offset
between the two clocks. Whatever a payload takes beyond that, and beyond its wait for earlier payloads, is transfer
time. If learners share a bottleneck, such as the syncer's own link, each measures its part of it.

Probes measure both directions before the first fragment is sent. A learner's small messages also name its latest
payload. If they keep overtaking that payload, the estimate of the upload falls without waiting for it to arrive.
"""

import math
import statistics
from collections import deque
from dataclasses import replace
from typing import NamedTuple

from hf_diloco.protocol import messages as ms

NOISE_SECONDS = 0.1  # a busy host delays a transfer by this much, however fast its link is
NUM_PROBES = 3
_RETRANSMISSION_SECONDS = 1.0  # lost packets can delay a payload by this much while small messages pass
_OVERDUE_RATIO = 2.0  # of a transfer's time to the usual one
_BUNCHED_RATIO = 0.5  # of a queued transfer's time to that of the previous one
_MAX_PROBE_BYTES = 2 << 20
_PARAMETERS_PER_PROBE_BYTE = 64
_NUM_DELAYS = 32
_NUM_SAMPLES = 3  # their median ignores a single stall
_SAMPLES_PER_MODEL = 8


def stamped(
    message: ms.Message,
    num_bytes: int,
    now: float,
    download_seconds_per_byte: float | None = None,
    last_payload: tuple[float, int] | None = None,
) -> ms.Message:
    """Add the time and the payload size to a message that is about to be sent, if its receiver measures them."""
    if not isinstance(message, ms.Stamped):
        return message
    return replace(message, stamp=ms.Stamp(now, num_bytes, download_seconds_per_byte, last_payload))


def with_arrival(message: ms.Message, now: float) -> ms.Message:
    """Add the time of arrival to a stamped message, so that its wait for a busy receiver is not measured."""
    if not isinstance(message, ms.Stamped) or message.stamp is None:
        return message
    return replace(message, stamp=message.stamp._replace(arrived_at=now))


def forwarded(update: ms.Update, envelope: ms.Stamp | None) -> ms.Update:
    """Convert an update's time of arrival at a shard to the clock of the coordinator, which received ``envelope``."""
    stamp = update.stamp
    if stamp is None or stamp.arrived_at is None or envelope is None or envelope.arrived_at is None:
        return update
    waited_seconds = envelope.sent_at - stamp.arrived_at
    return replace(update, stamp=stamp._replace(arrived_at=envelope.arrived_at - waited_seconds))


def probe_bytes(num_parameters: int) -> int:
    """Return the size of each payload with which a learner measures its upload before it has an update to send."""
    return min(num_parameters // _PARAMETERS_PER_PROBE_BYTE, _MAX_PROBE_BYTES)


def probes(welcome: ms.Welcome) -> list[ms.Probe]:
    """Return the probes with which a learner answers ``welcome``."""
    return [ms.Probe(), *[ms.Probe(num_bytes=welcome.probe_bytes)] * NUM_PROBES] if welcome.probe_bytes > 0 else []


class _Transfer(NamedTuple):
    seconds: float
    num_bytes: int
    was_queued: bool = False  # behind the previous one

    @property
    def seconds_per_byte(self) -> float:
        return self.seconds / self.num_bytes


def _total(*transfers: _Transfer) -> _Transfer:
    durations, sizes, were_queued = zip(*transfers, strict=True)
    return _Transfer(sum(durations), sum(sizes), were_queued[0])


class LinkMeter:
    """Estimates the time per byte from stamped messages, which must be recorded in the order of their arrival."""

    def __init__(self) -> None:
        self._usual: float | None = None  # seconds per byte: the median of the samples
        self._overdue = 0.0  # the same for the latest transfer, if it takes much longer
        self._transfers_per_sample = 1
        self._delays: deque[float] = deque(maxlen=_NUM_DELAYS)
        self._samples: deque[_Transfer] = deque(maxlen=_NUM_SAMPLES)
        self._transfers: list[_Transfer] = []  # for the next sample
        self._probes: list[float] | None = None  # seconds per byte, while probes are arriving
        self._busy_until = -math.inf
        self._is_sharded = False
        self._complete_until: float | None = None  # no payload that was sent by this time is still in transit
        self._awaited: tuple[float, int] | None = None  # when a payload in transit was sent, and its size
        self._expects_probes = False

    @property
    def seconds_per_byte(self) -> float | None:
        """The estimate for the next transfer, or ``None`` before the probes or two samples have arrived."""
        return self._overdue or self._usual

    def num_full_transfers(self, num_transfers: int) -> float:
        """Return the time for several transfers relative to that of the next. A stall is not expected to repeat."""
        return max(num_transfers * (self._usual or 0.0) / self._overdue, 1) if self._overdue else num_transfers

    @property
    def is_probing(self) -> bool:
        """Whether the first estimate is about to come from probes."""
        return self._probes is not None and self._usual is None

    def set_layout(self, num_fragments: int, num_syncer_shards: int) -> None:
        """Choose the size of a sample. Transfers with different shards overlap, so only their sum is meaningful."""
        self._transfers_per_sample = max(num_fragments // _SAMPLES_PER_MODEL, num_syncer_shards)
        self._is_sharded = num_syncer_shards > 1

    def reconnect(self) -> None:
        """Keep the estimate for a new connection, whose other end may have another clock."""
        self._delays.clear()
        self._probes = self._complete_until = self._awaited = None

    def expect_probes(self) -> bool:
        """Let the next probes replace the estimate. Return ``False`` if they are expected already."""
        was_expecting = self._expects_probes
        self._expects_probes = True
        return not was_expecting

    def record(self, message: ms.Message, now: float) -> None:
        """Record the arrival of a message, which happened ``now`` unless its stamp has an earlier time."""
        if not isinstance(message, ms.Stamped) or message.stamp is None:
            return
        stamp = message.stamp
        arrived_at = now if stamp.arrived_at is None else stamp.arrived_at
        if stamp.num_bytes <= 0:
            self._delays.append(arrived_at - stamp.sent_at)
            if isinstance(message, ms.Probe) and not message.is_result:
                self._probes = []
            if not self._is_sharded:  # otherwise a missing payload may be waiting in a busy shard
                self._check_transfer(stamp)
            return
        if self._delays:
            ready_at = stamp.sent_at + min(self._delays)
            seconds = max(arrived_at - max(ready_at, self._busy_until), 0.0)
            if isinstance(message, ms.Probe):
                self._add_probe(seconds, stamp.num_bytes)
            else:
                self._add_transfer(_Transfer(seconds, stamp.num_bytes, was_queued=ready_at < self._busy_until))
        self._busy_until = max(self._busy_until, arrived_at)
        self._complete_until = stamp.sent_at
        self._awaited = None

    def _check_transfer(self, stamp: ms.Stamp) -> None:
        """Lower the estimated rate if a small message has overtaken a payload that should have arrived long ago."""
        if self._complete_until is None:
            self._complete_until = stamp.sent_at
        self._awaited = self._awaited or stamp.last_payload
        if self._awaited is None:
            return
        sent_at, num_bytes = self._awaited
        if sent_at <= self._complete_until or num_bytes <= 0:
            self._awaited = None
            return
        # Times on the sender's clock, so that the delay of the small message itself does not count.
        began_at = max(sent_at, self._busy_until - min(self._delays))
        at_least = (stamp.sent_at - began_at - _RETRANSMISSION_SECONDS) / num_bytes
        if self._is_overdue(at_least):
            self._overdue = max(self._overdue, at_least)

    def _is_overdue(self, seconds_per_byte: float) -> bool:
        return self._usual is not None and seconds_per_byte > _OVERDUE_RATIO * self._usual

    def _add_probe(self, seconds: float, num_bytes: int) -> None:
        if self._probes is None:
            return
        self._probes.append(seconds / num_bytes if seconds > NOISE_SECONDS else 0.0)
        if len(self._probes) == NUM_PROBES:
            if self._usual is None or self._expects_probes:
                self._expects_probes = False
                self._usual, self._overdue = statistics.median(self._probes), 0.0
                self._samples = deque([_Transfer(self._usual * num_bytes, num_bytes)], maxlen=_NUM_SAMPLES)
            self._probes = None

    def _add_transfer(self, transfer: _Transfer) -> None:
        self._transfers.append(transfer)
        if len(self._transfers) >= self._transfers_per_sample:
            self._add_sample(_total(*self._transfers))
            self._transfers.clear()
        if self._overdue:  # until a transfer takes the usual time, or the samples confirm a slower link
            self._overdue = transfer.seconds_per_byte if self._is_overdue(transfer.seconds_per_byte) else 0.0

    def _add_sample(self, sample: _Transfer) -> None:
        if not self._samples:
            self._samples.append(sample)
            return
        # While one payload waits for a lost packet, the next ones pass on other streams. They are delivered right after
        # it, and would make the link look unlimited.
        if sample.was_queued and sample.seconds_per_byte < _BUNCHED_RATIO * self._samples[-1].seconds_per_byte:
            sample = _total(self._samples.pop(), sample)
        self._samples.append(sample)
        self._usual = statistics.median_low(one.seconds_per_byte for one in self._samples)
