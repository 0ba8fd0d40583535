"""Network speed test for `hf-diloco doctor`. It uses as many streams as a learner would."""

import bisect
import contextlib
import socket
import threading
import time
from concurrent.futures import FIRST_COMPLETED, ThreadPoolExecutor, wait
from typing import NamedTuple

from hf_diloco.errors import MessageError
from hf_diloco.links.port import handshake
from hf_diloco.links.port.stream import Liveness, Stream
from hf_diloco.links.port.stripe import num_streams_for
from hf_diloco.links.port.token import Token

MAX_SECONDS = 4.0  # in each direction
MAX_BYTES_PER_STREAM = 48 << 20  # on average
_MAX_SERVE_SECONDS = 60.0  # a stream is idle until all others have connected, which is slow on a saturated link
_MAX_SHARE = 3  # TCP divides a path unevenly, so one stream may carry this many times as much
_BLOCK = bytes(32 << 10)
_MAX_BLOCKS = _MAX_SHARE * MAX_BYTES_PER_STREAM // len(_BLOCK)
# Some proxies forward no reply while there is data to upload, so an upload has to pause for its confirmations. This is
# more than a stream carries in one round trip.
_MAX_UNCONFIRMED_BLOCKS = 128


class PathSpeed(NamedTuple):
    """The round-trip time, stream count and transfer rates returned by `measure`."""

    round_trip_seconds: float
    num_streams: int
    up_bytes_per_second: float
    down_bytes_per_second: float


def measure(host: str, port: int, token: Token, timeout: float) -> PathSpeed:
    """Measure the round-trip time to the syncer and the upload and download throughput.

    Each transfer is limited by `MAX_SECONDS` and `MAX_BYTES_PER_STREAM`. Raises `MessageError` if too little data
    arrives or a stream ends early. See `handshake.connect` for other exceptions.
    """
    probe, round_trip_seconds = handshake.authenticate(host, port, token, handshake.INQUIRY, timeout)
    probe.close()
    num_streams = num_streams_for(round_trip_seconds)

    def rate(direction: str) -> float:
        def connect(_index: int) -> Stream:
            request = {"measure": direction, "round_trip": round_trip_seconds}
            return Stream(handshake.connect(host, port, token, handshake.INQUIRY, request, timeout), Liveness(timeout))

        with contextlib.ExitStack() as cleanup, ThreadPoolExecutor(2 * num_streams) as pool:
            streams = list(
                pool.map(lambda i: cleanup.enter_context(contextlib.closing(connect(i))), range(num_streams))
            )
            return _transfer(streams, pool, is_upload=direction == "up")

    return PathSpeed(round_trip_seconds, num_streams, rate("up"), rate("down"))


def _transfer(streams: list[Stream], pool: ThreadPoolExecutor, *, is_upload: bool) -> float:
    """Measure throughput over the second half of a transfer, to exclude TCP slow start."""
    arrivals: list[float] = []  # one time per block
    windows = {stream: threading.Semaphore(_MAX_UNCONFIRMED_BLOCKS) for stream in streams}

    def send(stream: Stream) -> None:
        for _ in range(_MAX_BLOCKS):
            windows[stream].acquire()
            stream.write(_BLOCK)

    def receive(stream: Stream) -> None:
        for _ in range(_MAX_BLOCKS):
            stream.read(1 if is_upload else len(_BLOCK))  # the syncer confirms each uploaded block with a byte
            arrivals.append(time.monotonic())
            windows[stream].release()
            if len(arrivals) * _MAX_SHARE >= len(streams) * _MAX_BLOCKS:
                break

    began = time.monotonic()
    try:
        receivers = []
        for stream in streams:
            receivers.append(pool.submit(receive, stream))
            if is_upload:
                pool.submit(send, stream)  # if it fails, so does the stream's receiver
        # Once one stream is done, the others would get more than their share.
        for receiver in wait(receivers, MAX_SECONDS, FIRST_COMPLETED).done:
            receiver.result()
        times = sorted(arrivals)
        ended = time.monotonic()
    finally:
        for stream in streams:
            stream.shut_down()
            windows[stream].release(_MAX_BLOCKS)  # a waiting sender then fails on its next write
    if not times:
        raise MessageError(f"less than {len(_BLOCK) >> 10} KiB arrived within {MAX_SECONDS:g} s")
    middle = (began + ended) / 2
    return max(len(times) - bisect.bisect_left(times, middle), len(times) / 2) * len(_BLOCK) / (ended - middle)


def serve(sock: socket.socket, direction: str) -> None:
    """Run the syncer side of the speed test on one stream."""
    deadline = time.monotonic() + _MAX_SERVE_SECONDS
    sock.settimeout(_MAX_SERVE_SECONDS)
    with sock.makefile("rb") as file:
        for _ in range(_MAX_BLOCKS):
            if time.monotonic() > deadline or (direction == "up" and len(file.read(len(_BLOCK))) < len(_BLOCK)):
                return
            sock.sendall(b"+" if direction == "up" else _BLOCK)
