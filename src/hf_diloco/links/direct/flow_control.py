"""Acknowledgements and flow control of the direct transport. The connection's lock protects both classes.

The receiver reports its counters in every status frame. The sender starts a payload only while the receiver holds less
than `MAX_HELD_BYTES`, so the receiver never has to stop reading.
"""

import struct
from collections import deque
from dataclasses import dataclass, field

from hf_diloco.core.memory import MAX_HELD_BYTES
from hf_diloco.links.port.stream import StreamError

STATUS = struct.Struct("!QQQ")  # messages delivered, payloads delivered, payload bytes released


@dataclass
class SendWindow:
    """What has been sent, and how much of it the peer has acknowledged and released."""

    num_messages_sent: int = 0
    num_bytes_started: int = 0
    unacknowledged: deque[int] = field(default_factory=deque)  # sizes of the payloads that the peer has not delivered
    _num_messages_acknowledged: int = 0
    _num_payloads_acknowledged: int = 0
    _num_bytes_released: int = 0

    @property
    def is_open(self) -> bool:
        """Whether the peer has memory for another payload."""
        return self.num_bytes_started - self._num_bytes_released < MAX_HELD_BYTES

    @property
    def is_drained(self) -> bool:
        return not self.unacknowledged and self._num_messages_acknowledged >= self.num_messages_sent

    def acknowledge(self, status: bytes | bytearray) -> None:
        """Apply the body of a status frame. Raises `StreamError` if it acknowledges payloads that were not sent."""
        self._num_messages_acknowledged, num_payloads, self._num_bytes_released = STATUS.unpack(status)
        if not 0 <= num_payloads - self._num_payloads_acknowledged <= len(self.unacknowledged):
            raise StreamError("the acknowledgement does not match the payloads that were sent")
        for _ in range(num_payloads - self._num_payloads_acknowledged):
            self.unacknowledged.popleft()
        self._num_payloads_acknowledged = num_payloads


@dataclass
class ReceiveWindow:
    """What has been received, and how much of it has been delivered and released."""

    num_messages_delivered: int = 0
    num_payloads_delivered: int = 0
    num_bytes_released: int = 0
    _num_bytes_received: int = 0

    def reserve(self, num_bytes: int) -> None:
        """Count a payload that starts to arrive. Raises `StreamError` if the peer has ignored the flow control."""
        if self._num_bytes_received - self.num_bytes_released >= MAX_HELD_BYTES:
            raise StreamError("a payload arrived although the receiver's memory is full")
        self._num_bytes_received += num_bytes

    def status(self) -> bytes:
        """Return the body of a status frame."""
        return STATUS.pack(self.num_messages_delivered, self.num_payloads_delivered, self.num_bytes_released)
