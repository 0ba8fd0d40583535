"""Turns Ctrl-C, SIGTERM and SIGHUP into stop requests."""

import contextlib
import math
import signal
import time
from collections.abc import Callable, Iterator

from hf_diloco.processes.guard import stop_signals

_SAME_REQUEST_SECONDS = 1.0  # terminals and service managers may send two signals at once


@contextlib.contextmanager
def on_stop_signal(request_stop: Callable[[], None]) -> Iterator[None]:
    """Context manager that calls `request_stop` whenever the process receives SIGINT, SIGTERM or SIGHUP."""
    last_request = -math.inf

    def handle(*_: object) -> None:
        nonlocal last_request
        if time.monotonic() - last_request > _SAME_REQUEST_SECONDS:
            last_request = time.monotonic()
            request_stop()

    previous = {number: signal.signal(number, handle) for number in stop_signals()}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
