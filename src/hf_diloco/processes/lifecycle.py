"""Lifecycle events, such as start and exit, that a learner's Python processes report to their supervisor.

A trainer may run under shells and launchers that do not forward signals or exit codes. Each process therefore appends
JSON lines to the file named by ``HF_DILOCO_LIFECYCLE_FILE``. If the variable is unset, nothing is reported. A
heartbeat only updates the modification time of the file, so that the file does not grow with the length of a run.
"""

import atexit
import contextlib
import enum
import errno
import functools
import json
import os
import signal
import sys
import traceback
from collections.abc import Iterable
from pathlib import Path
from typing import Any, NamedTuple

from hf_diloco import systems
from hf_diloco.errors import DiLoCoError
from hf_diloco.processes import tree
from hf_diloco.processes.causes import Cause, Relevance, exception_cause

VARIABLE = "HF_DILOCO_LIFECYCLE_FILE"

# By module and name, because a process only imports some of these libraries.
_NETWORK_ERRORS = (
    ("builtins", "ConnectionError"), ("builtins", "TimeoutError"), ("socket", "gaierror"), ("urllib.error", "URLError"),
    ("httpx", "HTTPError"), ("httpx2", "HTTPError"), ("requests", "RequestException"), ("aiohttp", "ClientError"),
    ("huggingface_hub.errors", "HfHubHTTPError"), ("torch.distributed", "DistError"),
)  # fmt: skip
# These only say that another process failed, and they are the same whatever the cause.
_CHILD_ERRORS = (
    ("subprocess", "CalledProcessError"), ("torch.distributed.elastic.multiprocessing.errors", "ChildFailedError"),
    ("torch.multiprocessing", "ProcessRaisedException"), ("torch.multiprocessing", "ProcessExitedException"),
)  # fmt: skip
_NETWORK_ERRNOS = (errno.EADDRINUSE, errno.EAGAIN, errno.EHOSTUNREACH, errno.ENETDOWN, errno.ENETUNREACH)


class EventKind(enum.IntEnum):
    """The type of a lifecycle event. Those before `EXIT_CODE` change the state of the process."""

    STARTED = 0  # as a rank of the learner
    TRAINING = 1  # it now stops gracefully on SIGTERM
    EXITED = 2
    FAILED = 3  # with its own exception
    DISRUPTED = 4  # failed with a network error
    LOST_RANK = 5  # failed after another rank was killed
    EXIT_CODE = 6  # the learner's exit code, which a launcher would replace by its own
    SAVED_LOCAL = 7  # the script saved its local parameters, not the run's result
    WATCHED = 8  # the rank sends heartbeats, and dumps its stacks on `stack_signal`
    HUNG = 9  # the guard is about to kill the learner for lack of progress
    RAISED = 10  # describes the exception that is ending the process
    RANK_KILLED = 11  # describes the signal that ended a rank, which only its launcher knows
    SUSPENDED = 12  # the learner exits before the end of training, because of `hf-diloco stop`
    INCOMPLETE = 13  # the run's model lacks a result of the script; gives the exit code to use if the script succeeds
    RUN_FINISHED = 14  # the learner has received the final model, so the syncer no longer waits for it
    CONNECTING = 15  # gives the settings with which the learner reaches its syncer


FAILURES = (EventKind.FAILED, EventKind.DISRUPTED, EventKind.LOST_RANK)


class Event(NamedTuple):
    """A lifecycle event, stored as one JSON line."""

    kind: EventKind
    pid: int
    detail: str = ""  # `Failure.error`, a `Cause`, the exit code, the path of the saved parameters, or the hang timeout


class Failure(NamedTuple):
    """The cause of a learner's failure. When the failures of several nodes are compared, the greatest is the cause."""

    has_killed_rank: bool = False  # a rank ended without running its exit handlers
    is_external: bool = False  # a killed rank or a network error, so a retry may succeed
    error: str = ""  # the type of the script's exception and the file and line that raised it, if known
    has_hung: bool = False  # the guard killed it for lack of progress
    is_after_run: bool = False  # the run had finished, so a new process would find no syncer


def report(kind: EventKind, detail: str = "") -> None:
    """Append an event for this process to the lifecycle file, and register the exit handler."""
    if path := os.environ.get(VARIABLE):
        watch_exit()
        _append(path, kind, detail)


def is_guarded() -> bool:
    """Return whether a guard receives the events of this process."""
    return os.access(os.environ.get(VARIABLE, ""), os.W_OK)


def report_cause(kind: EventKind, cause: Cause) -> None:
    """Append a `RAISED` or `RANK_KILLED` event."""
    report(kind, json.dumps(cause))


def report_failure(error: BaseException) -> None:
    """Report the exception that is ending this process."""
    if not (path := os.environ.get(VARIABLE)):
        return
    if isinstance(error, DiLoCoError) and (code := getattr(error, "exit_code", None)):
        report_exit_code(code)
    if not all(map(tree.command_of, _without_exit(read(path)))):
        report(EventKind.LOST_RANK)
    elif _is_network_error(error):
        report(EventKind.DISRUPTED)
    else:
        report(EventKind.FAILED, _identify(error))
    if not isinstance(error, _imported_classes(_CHILD_ERRORS)):
        report_cause(EventKind.RAISED, exception_cause(error))


def report_hang(path: str) -> None:
    """Record in a guard's lifecycle file that its learner hangs."""
    _append(path, EventKind.HUNG)


def _append(path: str, kind: EventKind, detail: str = "") -> None:
    # The path is under the guard's /proc entry, which a process in a container or of another user cannot open.
    with contextlib.suppress(OSError), open(path, "ab", buffering=0) as file:
        file.write(json.dumps(Event(kind, os.getpid(), detail)).encode() + b"\n")


def beat(path: str) -> None:
    """Tell the guard and the ranks that the learner is making progress."""
    with contextlib.suppress(OSError):  # there is no guard
        os.utime(path)


def last_beat(path: str) -> int:
    """Return a number that changes with each heartbeat or event."""
    try:
        return os.stat(path).st_mtime_ns
    except OSError:
        return 0


def stack_signal() -> int:
    """Return the signal that makes a rank dump its stacks. Schedulers and scripts already use SIGUSR1 and SIGUSR2."""
    return signal.SIGRTMIN + 7


def report_connection(**settings: object) -> None:
    """Tell a guard where to send the learner's failure. The arguments are those of `DiLoCoPlugin`."""
    report(EventKind.CONNECTING, json.dumps(settings))


def report_exit_code(code: int) -> None:
    """Make the guard exit with `code` if the command fails, whatever the launchers in between return."""
    report(EventKind.EXIT_CODE, str(code))


def report_incomplete(reason: str, code: int) -> None:
    """Make the guard exit with `code` even if the command succeeds, so that the script can first save its results."""
    report(EventKind.INCOMPLETE, str(code))
    report_cause(EventKind.RAISED, Cause(Relevance.ORIGIN, reason, reason, is_of_run=True))


def fail_at_exit(reason: str, code: int) -> None:
    """Make the learner exit with `code`. Use this in an exit handler, whose exceptions Python ignores."""
    if is_guarded():
        report_incomplete(reason, code)
    else:
        systems.replace_exit_code(code)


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
    return [Event(EventKind(kind), *fields) for kind, *fields in map(json.loads, lines)]


def last_states(events: Iterable[Event]) -> dict[int, EventKind]:
    """Return the last reported state of each process, by process id."""
    return {event.pid: event.kind for event in events if event.kind < EventKind.EXIT_CODE}


def trainers(events: Iterable[Event]) -> set[int]:
    """Return the processes that have started to train."""
    return {event.pid for event in events if event.kind is EventKind.TRAINING}


def watched(events: Iterable[Event]) -> dict[int, float]:
    """Return the hang timeout that each rank has last asked for, by process id. It is 0 if the rank wants none."""
    return {event.pid: float(event.detail) for event in events if event.kind is EventKind.WATCHED}


def has_hung(events: Iterable[Event]) -> bool:
    """Return whether the guard has killed the learner for lack of progress."""
    return any(event.kind is EventKind.HUNG for event in events)


def exit_code(events: Iterable[Event]) -> int | None:
    """Return the first exit code that was passed to `report_exit_code`, if any."""
    return next((int(event.detail) for event in events if event.kind is EventKind.EXIT_CODE), None)


def exit_code_of_success(events: Iterable[Event]) -> int:
    """Return the exit code that was passed to `report_incomplete`, or 0."""
    return next((int(event.detail) for event in events if event.kind is EventKind.INCOMPLETE), 0)


def last_connection(events: Iterable[Event]) -> dict[str, Any]:
    """Return the settings that were last passed to `report_connection`, if any."""
    reported = [json.loads(event.detail) for event in events if event.kind is EventKind.CONNECTING]
    return dict(reported[-1]) if reported else {}


def local_saves(events: Iterable[Event]) -> list[str]:
    """Return the paths to which the script saved local parameters."""
    return list(dict.fromkeys(event.detail for event in events if event.kind is EventKind.SAVED_LOCAL))


def find_failure(events: list[Event]) -> Failure:
    """Return the cause of a failure. The first process that failed determines it, because the others follow."""
    # A script may join another run after its first.
    stages = [event.kind for event in events if event.kind in (EventKind.TRAINING, EventKind.RUN_FINISHED)]
    return _first_failure(events)._replace(is_after_run=stages[-1:] == [EventKind.RUN_FINISHED])


def _first_failure(events: list[Event]) -> Failure:
    if has_hung(events):
        return Failure(has_killed_rank=True, is_external=True, has_hung=True)
    first = next((event for event in events if event.kind in FAILURES), None)
    if first is None:
        has_killed_rank = bool(_without_exit(events))
        return Failure(has_killed_rank, is_external=has_killed_rank)
    return Failure(first.kind is EventKind.LOST_RANK, first.kind is not EventKind.FAILED, first.detail)


def find_cause(events: list[Event]) -> Cause:
    """Return the earliest of the most relevant explanations that the processes have reported."""
    ranks = {event.pid for event in events if event.kind in (EventKind.STARTED, EventKind.TRAINING)}
    has_killed_rank = find_failure([event for event in events if event.pid in ranks]).has_killed_rank
    causes: list[Cause] = []
    for event in events:
        if event.kind is EventKind.TRAINING:  # the script has survived the earlier failures of its helpers
            causes = [cause for cause in causes if cause.relevance > Relevance.HELPER]
        elif event.kind is EventKind.RANK_KILLED and has_killed_rank:  # otherwise the launcher killed a survivor
            causes.append(Cause(*json.loads(event.detail)))
        elif event.kind is EventKind.RAISED:
            cause = Cause(*json.loads(event.detail))
            if event.pid not in ranks:
                cause = cause._replace(relevance=Relevance.HELPER)
            elif has_killed_rank:
                cause = cause._replace(relevance=Relevance.CONSEQUENCE)
            causes.append(cause)
    return max(causes, key=lambda cause: cause.relevance, default=Cause())


def _without_exit(events: Iterable[Event]) -> list[int]:
    return [pid for pid, kind in last_states(events).items() if kind < EventKind.EXITED]


def _report_exit(pid: int) -> None:
    if os.getpid() != pid:  # a fork
        return
    error = getattr(sys, "last_value", None)  # unlike sys.excepthook, libraries do not replace this
    if error is None:
        report(EventKind.EXITED)
    else:
        report_failure(error)


def _identify(error: BaseException) -> str:
    frames = [*traceback.walk_tb(error.__traceback__)]
    if isinstance(error, _imported_classes(_CHILD_ERRORS)):
        return ""
    origin = f" at {frames[-1][0].f_code.co_filename}:{frames[-1][1]}" if frames else ""
    return f"{type(error).__module__}.{type(error).__qualname__}{origin}"


def _imported_classes(names: Iterable[tuple[str, str]]) -> tuple[type, ...]:
    return tuple(filter(None, (getattr(sys.modules.get(module), name, None) for module, name in names)))


def _is_network_error(error: BaseException | None) -> bool:
    kinds = _imported_classes(_NETWORK_ERRORS)
    seen: set[int] = set()
    while error is not None and id(error) not in seen:
        if isinstance(error, kinds) or (isinstance(error, OSError) and error.errno in _NETWORK_ERRNOS):
            return True
        seen.add(id(error))
        error = error.__cause__ or error.__context__
    return False
