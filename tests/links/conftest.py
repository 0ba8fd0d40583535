import contextlib
import gc
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest
from support.children import Process, server

from hf_diloco.links.host import helper


def _open_files() -> set[str]:
    """Return the open file descriptors, excluding the socket to the lazily started fork server."""
    links, line = set(), server().fileno() if server.cache_info().currsize else -1
    for number in {*os.listdir("/proc/self/fd")} - {str(line)}:
        with contextlib.suppress(FileNotFoundError):  # the descriptor used to list the directory is already closed
            links.add(f"{number} {os.readlink(f'/proc/self/fd/{number}')}")
    return links


@pytest.fixture(autouse=True)
def no_leaked_threads_or_descriptors() -> Iterator[None]:
    threads, files = set(threading.enumerate()), _open_files()
    yield
    left = [f"thread {thread.name}" for thread in set(threading.enumerate()) - threads]
    if len(_open_files()) > len(files):
        gc.collect()
        if len(now := _open_files()) > len(files):
            left.append(f"descriptors {now - files}")
    assert not left, left


class _ForkServer(Process):
    """Wraps a preloaded process in the subset of the ``subprocess.Popen`` interface that `Helper` uses."""

    def wait(self, timeout: float = float("inf")) -> int:
        try:
            return super().wait(timeout)
        except AssertionError:
            raise subprocess.TimeoutExpired("fork server", timeout) from None


@pytest.fixture
def short_backoff(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit the delay between reconnects, for tests that break a connection many times in a row."""
    monkeypatch.setattr("hf_diloco.links.learner_end._MAX_RETRY_SECONDS", 0.2)


@pytest.fixture(autouse=True)
def preloaded_fork_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """Preload torch in the fork servers, because importing it would take most of the test time."""
    execute = helper.start

    def start(module: str, arguments: Sequence[str]) -> tuple[subprocess.Popen[bytes] | Process, socket.socket]:
        if module != "torch_rpc.fork_server":
            return execute(module, arguments)
        ours, theirs = socket.socketpair()
        command = [sys.executable, "-m", f"hf_diloco.links.{module}", 3, server().process.pid, *arguments]
        with theirs, open("/proc/thread-self/ns/net", "rb") as namespace:
            fds = [theirs.fileno()]
            if os.readlink(namespace.name) != os.readlink("/proc/self/ns/net"):
                command.insert(1, Path(__file__).with_name("in_namespace.py"))
                fds.append(namespace.fileno())
            return _ForkServer(command, Path("/dev/stderr"), helper._environment(), fds=fds), ours

    monkeypatch.setattr(helper, "start", start)
