"""Measures the bandwidth of one direction of a link, at its receiving end. Performs no I/O.

The sender stamps messages with its own clock. The delay of a message without a payload is the latency plus the offset
between the two clocks. Whatever a payload takes beyond that, and beyond its wait for earlier payloads, is transfer
time. If learners share a bottleneck, such as the syncer's own link, each measures its part of it.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from dataclasses import replace

from hf_diloco.protocol import messages as ms

NOISE_SECONDS = 0.1  # a busy host delays a transfer by this much, however fast its link is
NUM_PROBES = 3
_MAX_PROBE_BYTES = 2 << 20
_PARAMETERS_PER_PROBE_BYTE = 64
_NUM_DELAYS = 32
_NUM_SAMPLES = 3  # their median ignores a single stall
_SAMPLES_PER_MODEL = 8


def stamped(
    message: ms.Message, num_bytes: int, now: float, download_seconds_per_byte: float | None = None
) -> ms.Message:
    """Add the time and the payload size to a message that is about to be sent, if its receiver measures them."""
    if not isinstance(message, ms.Stamped):
        return message
    return replace(message, stamp=ms.Stamp(now, num_bytes, download_seconds_per_byte))


def probe_bytes(num_parameters: int) -> int:
    """Return the size of each payload with which a learner measures its upload before it has an update to send."""
    return min(num_parameters // _PARAMETERS_PER_PROBE_BYTE, _MAX_PROBE_BYTES)


def probes(welcome: ms.Welcome) -> list[ms.Probe]:
    """Return the probes with which a learner answers ``welcome``."""
    return [ms.Probe(), *[ms.Probe(num_bytes=welcome.probe_bytes)] * NUM_PROBES] if welcome.probe_bytes > 0 else []


class LinkMeter:
    """Estimates the time per byte from stamped messages, which must be recorded in the order of their arrival.

    Attributes:
        seconds_per_byte: The estimate, or ``None`` before the probes or two samples have arrived.
    """

    def __init__(self) -> None:
        self.seconds_per_byte: float | None = None
        self._transfers_per_sample = 1
        self._delays: deque[float] = deque(maxlen=_NUM_DELAYS)
        self._samples: deque[float] = deque(maxlen=_NUM_SAMPLES)
        self._transfers: list[tuple[float, int]] = []  # seconds and bytes, for the next sample
        self._probes: list[float] | None = None  # seconds per byte, while probes are arriving
        self._busy_until = -math.inf

    @property
    def is_probing(self) -> bool:
        """Whether the first estimate is about to come from probes."""
        return self._probes is not None and self.seconds_per_byte is None

    def set_layout(self, num_fragments: int, num_syncer_shards: int) -> None:
        """Choose the size of a sample. Transfers with different shards overlap, so only their sum is meaningful."""
        self._transfers_per_sample = max(num_fragments // _SAMPLES_PER_MODEL, num_syncer_shards)

    def reconnect(self) -> None:
        """Keep the estimate for a new connection, whose other end may have another clock."""
        self._delays.clear()
        self._probes = None

    def record(self, message: ms.Message, now: float) -> None:
        """Record the arrival of a message."""
        if not isinstance(message, ms.Stamped) or message.stamp is None:
            return
        sent_at, num_bytes, _ = message.stamp
        if num_bytes <= 0:
            self._delays.append(now - sent_at)
            if isinstance(message, ms.Probe):
                self._probes = []
            return
        if self._delays:
            seconds = max(now - max(sent_at + min(self._delays), self._busy_until), 0.0)
            if isinstance(message, ms.Probe):
                self._add_probe(seconds, num_bytes)
            else:
                self._add_transfer(seconds, num_bytes)
        self._busy_until = now

    def _add_probe(self, seconds: float, num_bytes: int) -> None:
        if self._probes is None:
            return
        self._probes.append(seconds / num_bytes if seconds > NOISE_SECONDS else 0.0)
        if len(self._probes) == NUM_PROBES:
            if self.seconds_per_byte is None:
                self.seconds_per_byte = statistics.median(self._probes)
                self._samples.append(self.seconds_per_byte)
            self._probes = None

    def _add_transfer(self, seconds: float, num_bytes: int) -> None:
        self._transfers.append((seconds, num_bytes))
        if len(self._transfers) >= self._transfers_per_sample:
            durations, sizes = zip(*self._transfers, strict=True)
            self._transfers.clear()
            self._samples.append(sum(durations) / sum(sizes))
            if len(self._samples) > 1:
                self.seconds_per_byte = statistics.median_low(self._samples)
