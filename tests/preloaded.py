"""A fork server that starts test processes with torch and Transformers already imported.

Without it, imports would take most of the time in short tests. The server is single-threaded, so it can fork safely. It
also adopts orphaned descendants, so that tests can detect leaked processes. ``children.py`` starts it as ``python
preloaded.py FD``.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import json
import os
import runpy
import signal
import socket
import subprocess
import sys
import threading
import time
from typing import Any

LIBRARIES = ("hf_diloco.integrations.transformers", "hf_diloco.integrations.accelerate", "hf_diloco.cli.syncer")
MAX_REQUEST_BYTES = 1 << 17
MAX_COMMAND_BYTES = 2000
_PR_SET_CHILD_SUBREAPER = 36


def serve(sock: socket.socket) -> dict[str, Any]:
    """Handle requests until the test process exits.

    This function only returns in a forked child, where the return value is the request that the child should run.
    """
    sock.settimeout(0.05)
    exit_codes: dict[int, int | None] = {}
    while True:
        reap(exit_codes)
        try:
            data, fds, _, _ = socket.recv_fds(sock, MAX_REQUEST_BYTES, 16)
        except TimeoutError:
            continue
        if not data:
            sys.exit()
        request = json.loads(data)
        if isinstance(request, int):
            answer = exit_codes[request]
        else:
            if is_python(request["command"]) and "torch" not in sys.modules:
                load()
            answer = os.fork()
            if not answer:
                sock.close()
                return {**request, "fds": fds}
            exit_codes[answer] = None
            for fd in fds:
                os.close(fd)
        sock.send(json.dumps(answer).encode())


def reap(exit_codes: dict[int, int | None]) -> None:
    """Reap exited children, including adopted orphans."""
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return
        if not pid:
            return
        if pid in exit_codes:
            exit_codes[pid] = os.waitstatus_to_exitcode(status)


def is_python(command: list[str]) -> bool:
    """Return whether a command runs Python without interpreter options."""
    return command[0] == sys.executable and (command[1] == "-m" or not command[1].startswith("-"))


def load() -> None:
    for name in LIBRARIES:
        importlib.import_module(name)
    num_threads = len(os.listdir("/proc/self/task"))
    assert num_threads == 1, f"an import has started {num_threads - 1} threads: this process can no longer be forked"
    gc.freeze()  # collections in the children would copy the pages they share


def show(command: list[str]) -> None:
    """Overwrite this process's command line in /proc, which tests and learners read to identify a process."""
    with open("/proc/self/stat", encoding="utf-8") as stat:
        start, end = map(int, stat.read().rpartition(")")[2].split()[45:47])
    ctypes.memmove(start, "\0".join(command).encode().ljust(end - start, b"\0"), end - start - 1)


class Fork:
    """A forked child process that implements the ``poll``, ``wait`` and ``kill`` methods of ``subprocess.Popen``."""

    def __init__(self, pid: int) -> None:
        self.pid, self._exit_code = pid, None
        # a link's event loop polls it while the trainer ends it, and only one may reap it
        self._lock = threading.Lock()

    def poll(self) -> int | None:
        with self._lock:
            if self._exit_code is None and (status := os.waitpid(self.pid, os.WNOHANG))[0]:
                self._exit_code = os.waitstatus_to_exitcode(status[1])
            return self._exit_code

    def wait(self, timeout: float = float("inf")) -> int:
        deadline = time.monotonic() + timeout
        while self.poll() is None:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired("fork server", timeout)
            time.sleep(0.01)
        return self.poll()

    def kill(self) -> None:
        if self.poll() is None:
            os.kill(self.pid, signal.SIGKILL)


def start_fork_server(role: str) -> None:
    """Start the RPC fork server by forking this still single-threaded process, to avoid importing torch again."""
    from hf_diloco.links.host import helper

    ours, theirs = socket.socketpair()
    parent = os.getpid()
    if pid := os.fork():
        theirs.close()
        helper.ahead["torch_rpc.fork_server"] = Fork(pid), ours
        return
    for number, fd in enumerate((os.open(os.devnull, os.O_RDWR), 0, 2, theirs.fileno())):
        os.dup2(fd, number)
    os.closerange(4, os.sysconf("SC_OPEN_MAX"))
    run(
        [sys.executable, "-m", "hf_diloco.links.torch_rpc.fork_server", "3", str(parent), role],
        helper._environment(),
        "/",
    )


def become(
    command: list[str], environment: dict[str, str], directory: str, session: bool, rpc_role: str | None, fds: list[int]
) -> None:
    """Set up the forked child like a newly started process, and run the command in it."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for number, fd in enumerate(fds):
        os.dup2(fd, number)
        os.close(fd)
    os.chdir(directory)
    if session:
        os.setsid()
    if not is_python(command):
        for number in (signal.SIGPIPE, signal.SIGXFSZ):  # which Python ignores
            signal.signal(number, signal.SIG_DFL)
        os.execvpe(command[0], command, environment)
    if rpc_role:
        start_fork_server(rpc_role)
    run(command, environment, directory)


def run(command: list[str], environment: dict[str, str], directory: str) -> None:
    """Run a Python command line in this process."""
    show(command)
    os.environ.clear()
    os.environ.update(environment)
    if command[1] == "-m":
        sys.argv, sys.path[0] = command[2:], directory
        runpy.run_module(command[2], run_name="__main__", alter_sys=True)
    else:
        sys.argv, sys.path[0] = command[1:], os.path.dirname(command[1])
        runpy.run_path(command[1], run_name="__main__")


def main() -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl-C goes to the test process, which stops its children
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    with socket.socket(fileno=int(sys.argv[1])) as sock:
        request = serve(sock)
    become(**request)


if __name__ == "__main__":
    main()
