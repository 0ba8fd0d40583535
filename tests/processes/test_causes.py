"""Tests for choosing and describing the cause of a learner's failure."""

import json

import pytest

from hf_diloco.errors import OtherRankError
from hf_diloco.processes.causes import exception_cause, signal_cause
from hf_diloco.processes.lifecycle import Event, EventKind, find_cause

pytestmark = pytest.mark.fast


def raised(pid, error, state=EventKind.FAILED):
    return [Event(state, pid), Event(EventKind.RAISED, pid, json.dumps(exception_cause(error)))]


TRAINING = [Event(EventKind.TRAINING, pid) for pid in range(8)]
KILLED = [Event(EventKind.RANK_KILLED, 100, json.dumps(signal_cause("Rank 5", 11)))]
HELPER = raised(50, ImportError("optional"))


@pytest.mark.parametrize(
    ("events", "summary"),
    [
        (TRAINING + raised(0, RuntimeError("Connection closed")) + raised(5, ValueError("x")), "ValueError: x"),
        (TRAINING + raised(5, OtherRankError("rank 0")) + raised(0, TimeoutError("x")), "TimeoutError: x"),
        (TRAINING + raised(5, TimeoutError("x")) + KILLED, "TimeoutError: x"),
        (TRAINING + raised(0, OSError("x"), EventKind.LOST_RANK) + KILLED, "Rank 5 was killed by SIGSEGV."),
        (HELPER + TRAINING + KILLED, "Rank 5 was killed by SIGSEGV."),
        (HELPER + TRAINING, ""),
        (HELPER, "ImportError: optional"),
    ],
    ids=["peer first", "follower first", "survivor killed", "crash", "helper and crash", "tolerated", "subprocess"],
)
def test_origin_is_preferred_to_its_consequences(events, summary):
    assert find_cause(events).summary == summary


def test_summary_includes_the_error_of_a_dataloader_worker():
    wrapped = exception_cause(OSError("Caught in worker 3.\n" + "  a frame\n" * 1000 + "OSError: truncated image\n"))
    assert wrapped.summary == "OSError: Caught in worker 3. ... OSError: truncated image"
    assert len(wrapped.traceback.splitlines()) < 20
    error = RuntimeError("worker exited")
    error.__cause__ = RuntimeError("killed by signal")
    assert exception_cause(error).summary == "RuntimeError: worker exited (caused by RuntimeError: killed by signal)"
