"""The differences between Linux, where everything runs, and Windows and macOS, where only a learner does."""

import ctypes
import errno
import math
import os
import selectors
import socket
import struct
import sys
from collections.abc import Callable
from typing import NoReturn

from hf_diloco.errors import UnsupportedError

_TCP_INFO = struct.Struct("68xI76xI")  # tcpi_rtt and tcpi_min_rtt of Linux's struct tcp_info
_COMMANDS = ("plan", "status", "doctor")  # that run everywhere
_POSIX_COMMANDS = ("token", "report", "export", "stop", "evict")


class _MissingModule:
    """Replaces a POSIX module on Windows. Using it fails like a system call that is not implemented."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise OSError(errno.ENOSYS, f"Windows has no {name}")


if sys.platform == "win32":
    fcntl = resource = termios = _MissingModule()
    SocketSelector = selectors.SelectSelector
else:
    import fcntl as fcntl
    import resource as resource
    import termios

    SocketSelector = selectors.PollSelector  # unlike epoll and kqueue, it needs no descriptor of its own


def is_linux() -> bool:
    """Return whether this system has /proc, memfd and the other facilities of the syncer and the launcher."""
    return sys.platform == "linux"


def require_linux(what: str) -> None:
    """Raise `UnsupportedError` on other systems. ``what`` is the subject of its sentence."""
    if not is_linux():
        raise UnsupportedError(
            f"{what} runs on Linux only; this is {sys.platform}, where a script can join a run with DiLoCoCallback or "
            "DiLoCo."
        )


def check_command(name: str) -> None:
    """Raise `UnsupportedError` if a command of ``hf-diloco`` does not run on this system."""
    if name not in _COMMANDS and (name not in _POSIX_COMMANDS or sys.platform == "win32"):
        require_linux(f"`hf-diloco {name}`")


def after_fork(in_child: Callable[[], object]) -> None:
    """Call a function in every forked child, on systems that can fork."""
    if sys.platform != "win32":
        os.register_at_fork(after_in_child=in_child)


def replace_exit_code(code: int) -> None:
    """Exit with `code` once Python has shut down. Calling `os._exit` now would lose what open files have buffered."""
    if sys.platform != "win32":
        libc = ctypes.CDLL(None)
        libc.__cxa_atexit(libc._exit, ctypes.c_void_p(code), None)


def permission_bits(descriptor: int) -> int:
    """Return the mode of an open file. Windows has access lists instead, so its files count as private."""
    return 0o600 if sys.platform == "win32" else os.fstat(descriptor).st_mode & 0o7777


def unacknowledged_bytes(sock: socket.socket) -> int:
    """Return the number of bytes still in the kernel send buffer, or 0 if unknown."""
    try:
        return int.from_bytes(fcntl.ioctl(sock, termios.TIOCOUTQ, bytes(4)), sys.byteorder) if is_linux() else 0
    except OSError, ValueError:
        return 0


def round_trip_ratio(sock: socket.socket) -> float:
    """Return the ratio of the current round-trip time to the shortest one, or infinity if it is unknown."""
    if not is_linux():
        return math.inf
    try:
        current, shortest = _TCP_INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size))
        return float(current / shortest)
    except OSError, struct.error, ZeroDivisionError:
        return math.inf
