"""Lifecycle events, such as start and exit, that a learner's Python processes report to their supervisor.

A trainer may run under shells and launchers that do not forward signals or exit codes. Each process therefore appends
JSON lines to the file named by ``HF_DILOCO_LIFECYCLE_FILE``. If the variable is unset, nothing is reported.
"""

from __future__ import annotations

import atexit
import contextlib
import enum
import errno
import functools
import json
import os
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

VARIABLE = "HF_DILOCO_LIFECYCLE_FILE"

# By module and name, because a process only imports some of these libraries.
_NETWORK_ERRORS = (
    ("builtins", "ConnectionError"), ("builtins", "TimeoutError"), ("socket", "gaierror"), ("urllib.error", "URLError"),
    ("httpx", "HTTPError"), ("requests", "RequestException"), ("aiohttp", "ClientError"),
    ("huggingface_hub.errors", "HfHubHTTPError"), ("torch.distributed", "DistError"),
)  # fmt: skip
_NETWORK_ERRNOS = (errno.EADDRINUSE, errno.EAGAIN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH)


class Kind(enum.IntEnum):
    """The type of a lifecycle event."""

    STARTED = 0  # as a rank of the learner
    TRAINING = 1  # it now stops gracefully on SIGTERM
    EXITED = 2
    FAILED = 3  # with its own exception
    DISRUPTED = 4  # failed with a network error, or after another rank was killed


class Event(NamedTuple):
    """A lifecycle event, stored as one JSON line."""

    kind: Kind
    pid: int


def report(kind: Kind) -> None:
    """Append an event for this process to the lifecycle file, and register the exit handler."""
    if path := os.environ.get(VARIABLE):
        watch_exit()
        with contextlib.suppress(OSError), open(path, "ab", buffering=0) as file:  # /proc may hide the guard
            file.write(json.dumps(Event(kind, os.getpid())).encode() + b"\n")


@functools.cache
def watch_exit() -> None:
    """Register a handler that reports how this process exits. Idempotent."""
    atexit.register(_report_exit, os.getpid())


def read(path: str | os.PathLike[str]) -> list[Event]:
    """Return the events in a lifecycle file, oldest first, ignoring an incomplete last line."""
    try:
        lines = Path(path).read_bytes().split(b"\n")[:-1]
    except OSError:
        return []
    return [Event(Kind(kind), pid) for kind, pid in map(json.loads, lines)]


def has_external_cause(events: list[Event]) -> bool:
    """Return whether a failure was caused by a network error or a killed rank, so that a retry may succeed."""
    failures = [event.kind for event in events if event.kind > Kind.EXITED]
    return failures[0] is Kind.DISRUPTED if failures else bool(_without_exit(events))


def _without_exit(events: Iterable[Event]) -> list[int]:
    last = {event.pid: event.kind for event in events}
    return [pid for pid, kind in last.items() if kind < Kind.EXITED]


def _report_exit(pid: int) -> None:
    if os.getpid() != pid:  # a fork
        return
    error = getattr(sys, "last_value", None)  # unlike sys.excepthook, libraries do not replace this
    if error is None:
        report(Kind.EXITED)
    else:
        has_lost_rank = not all(map(_is_running, _without_exit(read(os.environ.get(VARIABLE, "")))))
        report(Kind.DISRUPTED if has_lost_rank or _is_network_error(error) else Kind.FAILED)


def _is_running(pid: int) -> bool:
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())  # empty once the process is exiting
    except OSError:
        return False


def _is_network_error(error: BaseException | None) -> bool:
    kinds = tuple(filter(None, (getattr(sys.modules.get(module), name, None) for module, name in _NETWORK_ERRORS)))
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, kinds) or (isinstance(error, OSError) and error.errno in _NETWORK_ERRNOS):
            return True
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return False
