"""Global test setup: checks that every test has a marker and leaves no process behind."""

import atexit
import contextlib
import gc
import logging
import multiprocessing
import os
import signal
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from support import environment  # isolates os.environ, so it comes before torch and the Hugging Face libraries

# Training scripts import the test helpers too.
os.environ["PYTHONPATH"] = os.pathsep.join([os.path.dirname(__file__), os.environ.get("PYTHONPATH", "")]).rstrip(":")

import hypothesis
import psutil
import pytest
from support.children import running_children
from support.cpu_time import pytest_sessionstart  # noqa: F401
from support.quick import is_quick
from support.regression import is_regression
from support.skips import pytest_make_collect_report, pytest_runtest_makereport  # noqa: F401
from support.small_disk import SmallDisk

# A suite that runs in the background ignores SIGINT, and its children would inherit that.
signal.signal(signal.SIGINT, signal.default_int_handler)

# Fixed examples keep failures reproducible. The `search` profile looks for new ones.
hypothesis.settings.register_profile("fixed", derandomize=True, deadline=None)
hypothesis.settings.register_profile("search", max_examples=5000, deadline=None)
hypothesis.settings.load_profile("fixed")

KINDS = {"fast", "distributed", "examples"}
_LINGER_SECONDS = 30.0  # for the helpers of a killed process to exit on a busy machine


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Check the markers of each test, and add `quick` and `regression` before ``-m`` selects by them."""
    wrong = []
    for item in items:
        marks = {mark.name for mark in item.iter_markers()}
        if is_quick(item.nodeid, marks):
            item.add_marker("quick")
        elif is_regression(item.nodeid, marks):
            item.add_marker("regression")
        kinds = KINDS & marks
        # a `long` test without processes needs no other marker
        if len(kinds) != 1 and not (not kinds and "long" in marks):
            wrong.append(f"{item.nodeid}: {', '.join(sorted(kinds)) or 'none'}")
    if wrong:
        raise pytest.UsageError(f"every test must carry exactly one of {sorted(KINDS)}:\n  " + "\n  ".join(wrong))


def pytest_configure() -> None:
    """Spare each DataLoader worker that comes from the fork server the import of the libraries."""
    multiprocessing.set_forkserver_preload(["torch", "datasets", "pytest"])


def pytest_collection_finish() -> None:
    """Exclude imported modules from garbage collection, which would otherwise slow down short training runs."""
    gc.freeze()
    atexit.register(gc.unfreeze)  # Triton reports objects that are not collected at the exit as leaks


def _end_unused_helpers() -> None:
    """End the helper of a callback that has never trained, as the exit of its script would."""
    if helper := sys.modules.get("hf_diloco.links.host.helper"):
        helper.end_unused()


@pytest.fixture(autouse=True)
def no_process_left(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test that leaves child processes running, and kill them."""
    if KINDS & {mark.name for mark in request.node.iter_markers()} <= {"fast"}:
        yield
        _end_unused_helpers()
        return
    before = set(running_children())
    yield
    _end_unused_helpers()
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
def restore_logging() -> Iterator[None]:
    """Undo the logging setup of commands that ran in this process."""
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
def reset_sharding() -> Iterator[None]:
    """Reset the global registry of sharded datasets after each test, because tests reuse the same learner ids."""
    yield
    if sharding := sys.modules.get("hf_diloco.data.partition.datasets"):
        sharding._divided.clear()


@pytest.fixture(autouse=True)
def reset_learner_setup() -> Iterator[None]:
    """Forget the assigned ids and the warnings about a learner's setup, which are meant to last for a process."""
    yield
    if unattached := sys.modules.get("hf_diloco.integrations.shared.setup.unattached"):
        unattached.watch.end()
        unattached.watch = unattached.UnattachedWatch()
    if variables := sys.modules.get("hf_diloco.integrations.shared.setup.variables"):
        variables._warn_once.cache_clear()
    if learner_id := sys.modules.get("hf_diloco.integrations.shared.setup.learner_id"):
        learner_id._assigned.clear()
    if missed_training := sys.modules.get("hf_diloco.integrations.shared.saving.missed_training"):
        missed_training.stop_checking_copies()


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[SmallDisk]:
    disk = SmallDisk(tmp_path / "disk")
    yield disk
    disk.unmount()


@pytest.fixture
def hub_environment() -> dict[str, str]:
    """Environment variables for a child process that downloads from the Hub."""
    return environment.for_hub()


@pytest.fixture
def no_spare_data(monkeypatch):
    """Make learners in this process wait for a late lease, instead of reading spare examples that may be repeated."""
    monkeypatch.setattr("hf_diloco.data.leases.stock._own_share", lambda *_: iter(()))
    monkeypatch.setattr("hf_diloco.data.leases.file_stock.FileStock._use_spare", lambda *_, **__: None)


@pytest.fixture(autouse=True)
def end_save_guards(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """An explicit block guards the saves of its process until it is collected, which may be in a later test."""
    if not (module := sys.modules.get("hf_diloco.integrations.accelerate")):
        return
    guard_checkpoints = module.DiLoCo._guard_checkpoints

    def guard_until_teardown(diloco):
        request.addfinalizer(diloco._output_hooks.close)
        guard_checkpoints(diloco)

    monkeypatch.setattr(module.DiLoCo, "_guard_checkpoints", guard_until_teardown)
