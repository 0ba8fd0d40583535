"""For all tests: every one says what it needs, and none leaves a process behind."""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import environment  # isolates os.environ, so it comes before torch and the Hugging Face libraries

# The scripts of learners import what tests share, too.
os.environ["PYTHONPATH"] = os.pathsep.join([os.path.dirname(__file__), os.environ.get("PYTHONPATH", "")]).rstrip(":")

import hypothesis
import psutil
import pytest
from children import running_children
from small_disk import SmallDisk

# A suite that runs in the background ignores Ctrl-C, and so would all processes that it starts.
signal.signal(signal.SIGINT, signal.default_int_handler)

# The same examples each time: what fails then was broken by a change. `search` looks for new ones.
hypothesis.settings.register_profile("fixed", derandomize=True, deadline=None)
hypothesis.settings.register_profile("search", max_examples=5000, deadline=None)
hypothesis.settings.load_profile("fixed")

KINDS = {"fast", "distributed", "examples"}
_LINGER_SECONDS = 30.0  # for the helpers of a process that was killed, while others use the cores


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    wrong = []
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        kinds = KINDS & marks
        if len(kinds) != 1 and not (not kinds and "long" in marks):  # too long for `fast`, and no processes
            wrong.append(f"{item.nodeid}: {', '.join(sorted(kinds)) or 'none'}")
    if wrong:
        raise pytest.UsageError(f"every test must carry exactly one of {sorted(KINDS)}:\n  " + "\n  ".join(wrong))


def pytest_collection_finish() -> None:
    """What is imported by now stays: each training ends with a garbage collection, which took most of its time."""
    gc.freeze()


@pytest.fixture(autouse=True)
def no_process_left(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fails a test with real processes that leaves some running, and kills them. Only children of this process."""
    if KINDS & {mark.name for mark in request.node.iter_markers()} <= {"fast"}:
        yield
        return
    before = set(running_children())
    yield
    deadline = time.monotonic() + _LINGER_SECONDS
    while (left := {who: what for who, what in running_children().items() if who not in before}) and (
        time.monotonic() < deadline
    ):
        time.sleep(0.05)
    for process in left:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(list(left), timeout=10)
    assert not left, "processes left behind (killed now):\n  " + "\n  ".join(left.values())


@pytest.fixture(autouse=True)
def logging_as_before() -> Iterator[None]:
    """A command that is run in this process sets up logging for good, to a stream that is this test's only."""
    root, ours = logging.getLogger(), logging.getLogger("hf_diloco")
    handlers, levels = list(root.handlers), (root.level, ours.level)
    yield
    for handler in set(root.handlers) - set(handlers):
        root.removeHandler(handler)
        handler.close()
    root.setLevel(levels[0])
    ours.setLevel(levels[1])
    logging.captureWarnings(False)


@pytest.fixture(autouse=True)
def no_data_divided() -> Iterator[None]:
    """Learners of the next test have the same numbers."""
    yield
    if sharding := sys.modules.get("hf_diloco.data.sharding"):
        sharding._divided.clear()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[SmallDisk]:
    disk = SmallDisk(tmp_path / "disk")
    yield disk
    disk.unmount()


@pytest.fixture
def hub_environment() -> dict[str, str]:
    """Environment variables for a child process that downloads from the Hub."""
    return environment.for_hub()
