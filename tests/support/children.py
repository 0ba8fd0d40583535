"""Helpers for starting, monitoring and killing child processes in tests."""

import contextlib
import functools
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from multiprocessing import forkserver, resource_tracker
from pathlib import Path
from typing import Any

import psutil

from support import preloaded

DEADLINE_SECONDS = 300.0  # a run of two learners takes ten seconds, but the machine may be busy


def wait_until(condition: Callable[[], Any], what: str, seconds: float = DEADLINE_SECONDS) -> Any:
    """Poll ``condition`` until it returns a truthy value, and return the value. Fail after ``seconds``."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise AssertionError(f"waited {seconds:.0f} s in vain for {what}")
        time.sleep(0.02)
    return value


class _Server:
    """The fork server that starts child processes. It exits when the test process exits."""

    def __init__(self) -> None:
        self._sock, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._lock = threading.Lock()
        self.fileno = self._sock.fileno
        # Children overwrite the padding with their own command line and environment.
        variables = {"OMP_NUM_THREADS": "1", "JE_ARROW_MALLOC_CONF": "background_thread:false"}
        variables["TESTS_PADDING"] = " " * preloaded.MAX_ENVIRONMENT_BYTES
        with theirs:
            self.process = subprocess.Popen(
                [sys.executable, "-u", preloaded.__file__, str(theirs.fileno()), " " * preloaded.MAX_COMMAND_BYTES],
                pass_fds=[theirs.fileno()],
                env={**os.environ, **variables},
            )

    def ask(self, request: Any, fds: Sequence[int] = ()) -> Any:
        with self._lock:
            socket.send_fds(self._sock, [json.dumps(request).encode()], fds)
            return json.loads(self._sock.recv(preloaded.MAX_REQUEST_BYTES))


server = functools.cache(_Server)


class Process:
    """A child process whose output is written to a log file.

    The file descriptors in ``fds`` are passed to the child as descriptors 3, 4 and so on. If ``rpc_role`` is given, a
    fork server for RPC processes of that role is started in advance. Python children start with torch already imported.

    If the child is a launcher (`hf-diloco launch` or torchrun), ``forks`` extends that to the processes that it starts.
    They then ignore variables that are read at import time, such as ``PYTHONPATH`` and ``HF_HUB_OFFLINE``.
    """

    def __init__(
        self,
        command: Sequence[object],
        log: Path,
        environment: Mapping[str, str] | None = None,
        *,
        directory: Path | None = None,
        stdin: int | None = None,
        session: bool = False,
        rpc_role: str | None = None,
        forks: bool = False,
        fds: Sequence[int] = (),
    ) -> None:
        self.log, self._exit_code = log, None
        with log.open("ab") as output, open(os.devnull) as nothing:
            request = {
                "command": list(map(str, command)),
                "environment": {**os.environ, **(environment or {})},
                "directory": str(directory or Path.cwd()),
                "session": session,
                "rpc_role": rpc_role,
                "forks": forks,
            }
            stdin = nothing.fileno() if stdin is None else stdin
            self.pid: int = server().ask(request, [stdin, output.fileno(), output.fileno(), *fds])

    def poll(self) -> int | None:
        """Return the exit code, or ``None`` if the process is running."""
        if self._exit_code is None:
            self._exit_code = server().ask(self.pid)
        return self._exit_code

    def running(self) -> bool:
        return self.poll() is None

    def signal(self, number: int) -> None:
        if self.running():
            with contextlib.suppress(ProcessLookupError):  # it has exited and been reaped
                os.kill(self.pid, number)

    def kill(self) -> None:
        self.signal(signal.SIGKILL)
        self.wait()

    def wait(self, seconds: float = DEADLINE_SECONDS) -> int:
        """Wait for the process and return its exit code. On timeout, fail and show the last lines of output."""
        deadline = time.monotonic() + seconds
        while self.running():
            if time.monotonic() > deadline:
                raise AssertionError(f"{self.log.name} did not end in {seconds:.0f} s:\n{self.tail()}")
            time.sleep(0.02)
        return self.poll()

    def tail(self, size: int = 4000) -> str:
        return self.log.read_text(errors="replace")[-size:]


def running_children() -> dict[psutil.Process, str]:
    """Return all running descendants of this process, including orphans, but not the servers of multiprocessing."""
    found = {}
    # do not start the server only to exclude it
    forks_others = server().process.pid if server.cache_info().currsize else None
    # These start with the first lock, such as tqdm's, and the first worker. They last as long as this process.
    lasting = resource_tracker._resource_tracker._pid, forkserver._forkserver._forkserver_pid
    for process in psutil.Process().children(recursive=True):
        with contextlib.suppress(psutil.NoSuchProcess):
            if process.status() != psutil.STATUS_ZOMBIE and process.pid not in (forks_others, *lasting):
                found[process] = f"pid {process.pid}: {' '.join(process.cmdline())[:200]}"
    return found
