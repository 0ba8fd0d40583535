"""Makes a preloaded launcher fork the Python processes that it starts, so that they need no imports either.

The process tree, sessions, descriptors and exit codes are the same as with new interpreters. Where a process would
execute Python, it raises `Execute` instead, and ``preloaded.py`` runs the command.
"""

import ctypes
import fcntl
import inspect
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Mapping, Sequence
from typing import Any, NoReturn

MAX_REQUEST_BYTES = 1 << 17
_PR_SET_CHILD_SUBREAPER = 36


class Execute(BaseException):
    """Unwinds the stack to run another Python command line in this process."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self.command, self.environment = list(command), dict(environment)


def adopt_orphans(*, enabled: bool = True) -> None:
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, int(enabled), 0, 0, 0)


def replace_popen() -> None:
    """Make ``subprocess.Popen`` fork the Python commands that start a new session, as guards and torchrun's ranks do.

    A running launcher has threads and cannot fork safely. A copy of it, made now, forks on its behalf, and the launcher
    adopts the new process. The copy exits with the launcher.
    """
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    if not os.fork():
        ours.close()
        _serve(theirs)
    theirs.close()
    original, lock = subprocess.Popen._execute_child, threading.Lock()

    def execute_child(self: subprocess.Popen, *arguments: Any) -> None:
        call = inspect.signature(original).bind(self, *arguments).arguments
        if not call["start_new_session"] or call["args"][0] != sys.executable:
            return original(self, *arguments)
        streams = (call["p2cread"], call["c2pwrite"], call["errwrite"])
        fds = {number: number if fd < 0 else fd for number, fd in enumerate(streams)}
        fds |= {fd: fd for fd in call["pass_fds"]}
        request = [call["args"], dict(call["env"] or os.environ), os.path.abspath(call["cwd"] or "."), list(fds)]
        with lock:
            adopt_orphans()
            socket.send_fds(ours, [json.dumps(request, default=os.fspath).encode()], fds.values())
            self.pid, self._child_created = int(ours.recv(16)), True
            adopt_orphans(enabled=False)

    subprocess.Popen._execute_child = execute_child


def _serve(sock: socket.socket) -> NoReturn:
    """Fork an orphan for each request, and raise `Execute` in it."""
    os.setsid()  # signals for the launcher's process group must not end this process
    while True:
        data, fds, _, _ = socket.recv_fds(sock, MAX_REQUEST_BYTES, 16)
        if not data:
            os._exit(0)
        if not (parent := os.fork()):
            break
        os.waitpid(parent, 0)
        for fd in fds:
            os.close(fd)
    parent = os.getpid()
    if os.fork():
        os._exit(0)
    while os.getppid() == parent:
        time.sleep(0.001)
    command, environment, directory, numbers = json.loads(data)
    os.setsid()
    os.chdir(directory)
    with sock:
        sock.send(str(os.getpid()).encode())
    copies = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(numbers) + 1) for fd in fds]  # a received fd may have a wanted number
    for fd in fds:
        os.close(fd)
    for fd, number in zip(copies, numbers, strict=True):
        os.dup2(fd, number)
        os.close(fd)
    raise Execute(command, environment)


def replace_posix_spawn() -> None:
    """Make a guard fork its command. It has no threads at that point."""
    original = os.posix_spawn

    def posix_spawn(_: str, command: list[str], environment: dict[str, str], *, file_actions: list[tuple]) -> int:
        os.posix_spawn = original
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())  # until the child has its own handlers
        if pid := os.fork():
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
            return pid
        for number in signal.valid_signals():
            if callable(signal.getsignal(number)):
                signal.signal(number, signal.default_int_handler if number == signal.SIGINT else signal.SIG_DFL)
        for action, fd, *others in file_actions:
            if action == os.POSIX_SPAWN_OPEN:
                os.dup2(os.open(*others), fd)
            else:
                os.dup2(fd, *others)
        os.closerange(3, os.sysconf("SC_OPEN_MAX"))
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        raise Execute(command, environment)

    os.posix_spawn = posix_spawn


def replace_exec(name: str) -> None:
    """Make the next call of ``os.execv`` or ``os.execvpe`` keep the imported libraries."""
    original = getattr(os, name)

    def execute(_: str, command: list[str], environment: Mapping[str, str] = os.environ) -> NoReturn:
        setattr(os, name, original)
        raise Execute(command, environment)

    setattr(os, name, execute)
