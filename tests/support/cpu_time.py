"""A pytest plugin that records the CPU time of each test, including its child processes.

`tests/stages.py` enables it by naming a folder in ``TESTS_CPU_RECORDS``. A fixture of wider scope, and the imports of
the fork server, count for the first test that needs them.
"""

import contextlib
import json
import os
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

FOLDER_VARIABLE = "TESTS_CPU_RECORDS"
COLLECTION = "(imports and collection)"


def tree_cpu_seconds() -> float:
    """Return the CPU time that this process and all of its descendants, running or ended, have used.

    Linux adds the time of an ended process to the one that reaps it. The fork server is a descendant that reaps its
    children and their orphans, so they count although this process never waits for them.
    """
    seconds = 0.0
    # Parents come first, so a child that is reaped meanwhile is never counted twice.
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            times = process.cpu_times()
            seconds += times.user + times.system + times.children_user + times.children_system
    return seconds


class Recorder:
    """Appends a line for each test to a file, so that an interrupted run keeps its records."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._recorded_seconds = 0.0

    def pytest_collection_finish(self) -> None:
        self._record(COLLECTION)

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item: pytest.Item) -> Iterator[None]:
        try:
            return (yield)
        finally:
            self._record(item.nodeid)

    def _record(self, name: str) -> None:
        seconds = max(tree_cpu_seconds() - self._recorded_seconds, 0.0)
        self._recorded_seconds += seconds
        with self._path.open("a", encoding="utf-8") as file:
            print(json.dumps({"test": name, "cpu_seconds": round(seconds, 2)}), file=file)


def pytest_sessionstart(session: pytest.Session) -> None:
    """Record in each process that runs tests, but not in a pytest that one of these tests starts."""
    has_workers = session.config.pluginmanager.has_plugin("dsession")
    if not has_workers and (folder := os.environ.pop(FOLDER_VARIABLE, None)):
        session.config.pluginmanager.register(Recorder(Path(folder, f"{os.getpid()}.jsonl")))
