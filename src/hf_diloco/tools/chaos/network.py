"""Runs Python on a network with injectable faults: ``python -m hf_diloco.tools.chaos.network FAULT_FILE ARGS...``.

Python runs with ARGS in its own network namespace. It can only reach the syncer, through a relay process that exits
with it. FAULT_FILE contains the name of the current fault. If the file is missing or empty, no fault is applied.

cut      No data is forwarded in either direction, but the connections stay open.
one_way  No data from the syncer is forwarded, but the connections stay open.
slow     Each connection is limited to 50 kB/s and has 0.3 s of latency.
reset    All connections are reset.
drop     Each connection loses 3,000 bytes in each direction.

Creating the namespace requires root or unprivileged user namespaces. This module must only import the standard library.
"""

import asyncio
import contextlib
import ctypes
import fcntl
import os
import re
import signal
import socket
import struct
import sys
from collections.abc import Callable
from pathlib import Path

_CLONE_NEWUSER = 0x10000000
_CLONE_NEWNET = 0x40000000
_PR_SET_NAME = 15
_SIOCSIFFLAGS = 0x8914
_IFF_UP = 1
_BLOCK_BYTES = 1 << 16
_DROPPED_BYTES = 3000
_SLOW_LATENCY_SECONDS = 0.3
_SLOW_BYTES_PER_SECOND = 50_000
_TICK_SECONDS = 0.05


class Relay:
    """A TCP proxy between a learner and the syncer that applies the network fault named in ``fault_file``."""

    def __init__(self, fault_file: Path, host: str, port: int) -> None:
        self._file = fault_file
        self._syncer = (host, port)
        self._fault = ""
        self._connections: set[tuple[asyncio.StreamWriter, asyncio.StreamWriter]] = set()
        self._to_corrupt: set[asyncio.StreamWriter] = set()  # streams that have yet to lose bytes

    async def serve(self, listener: socket.socket, is_needed: Callable[[], bool]) -> None:
        """Relay connections accepted on ``listener`` while ``is_needed`` returns True."""
        server = await asyncio.start_server(self._relay, sock=listener, limit=_BLOCK_BYTES)
        while is_needed():
            before = self._fault
            self._fault = self._read()
            if self._fault != before and self._fault == "reset":
                for writer in [writer for pair in self._connections for writer in pair]:
                    _abort(writer)
            if self._fault != before and self._fault == "drop":
                self._to_corrupt = {writer for pair in self._connections for writer in pair}
            await asyncio.sleep(_TICK_SECONDS)
        server.close()

    def _read(self) -> str:
        return self._file.read_text().strip() if self._file.exists() else ""

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self._wait_while("cut")
        try:
            other_reader, other_writer = await asyncio.open_connection(*self._syncer, limit=_BLOCK_BYTES)
        except OSError:  # the syncer is down
            return _abort(writer)
        pair = (writer, other_writer)
        self._connections.add(pair)
        up = self._pump(reader, other_writer, "cut")
        down = self._pump(other_reader, writer, "cut", "one_way")
        await asyncio.gather(up, down)
        self._connections.discard(pair)

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *blocked_by: str) -> None:
        """Forward data in one direction until EOF, pausing while a fault in ``blocked_by`` is active."""
        with contextlib.suppress(OSError):
            while block := await reader.read(_BLOCK_BYTES):
                if self._fault == "slow":
                    await asyncio.sleep(_SLOW_LATENCY_SECONDS + len(block) / _SLOW_BYTES_PER_SECOND)
                await self._wait_while(*blocked_by)
                if writer in self._to_corrupt:
                    self._to_corrupt.discard(writer)
                    block = block[:-_DROPPED_BYTES]
                writer.write(block)
                await writer.drain()
        await self._wait_while(*blocked_by)
        writer.close()

    async def _wait_while(self, *faults: str) -> None:
        while self._fault in faults:
            await asyncio.sleep(_TICK_SECONDS)


def _abort(writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


def isolate() -> None:
    """Enter a new network namespace that has only loopback. Raise ``OSError`` if that is not permitted."""
    libc = ctypes.CDLL(None, use_errno=True)
    user = os.getuid()
    group = os.getgid()
    if os.geteuid() != 0 or libc.unshare(_CLONE_NEWNET):
        if libc.unshare(_CLONE_NEWNET | _CLONE_NEWUSER):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        Path("/proc/self/setgroups").write_text("deny")
        Path("/proc/self/uid_map").write_text(f"{user} {user} 1")
        Path("/proc/self/gid_map").write_text(f"{group} {group} 1")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        fcntl.ioctl(sock, _SIOCSIFFLAGS, struct.pack("16sh14x", b"lo", _IFF_UP))


def _inherited(path: str) -> str:
    """Reopen a file of the launcher, such as the Accelerate config, which a new user namespace would hide."""
    descriptor = os.open(path, os.O_RDONLY)
    os.set_inheritable(descriptor, True)
    return f"/proc/{os.getpid()}/fd/{descriptor}"


def main() -> None:
    """Start the relay in a child process, then execute the command in a new network namespace."""
    fault_file, *arguments = sys.argv[1:]
    host, _, port = os.environ["HF_DILOCO_SYNCER"].rpartition(":")
    ours, theirs = socket.socketpair()
    parent = os.getpid()
    if not os.fork():
        for number in (signal.SIGTERM, signal.SIGINT):  # a stopping learner still needs its network
            signal.signal(number, signal.SIG_IGN)
        ctypes.CDLL(None).prctl(_PR_SET_NAME, b"hfd-network")
        theirs.close()
        if fds := socket.recv_fds(ours, 1, 1)[1]:
            relay = Relay(Path(fault_file), host, int(port))
            asyncio.run(relay.serve(socket.socket(fileno=fds[0]), lambda: os.getppid() == parent))
        os._exit(0)
    arguments = [_inherited(word) if re.fullmatch(r"/proc/\d+/fd/\d+", word) else word for word in arguments]
    try:
        isolate()
    except OSError as error:
        sys.exit(f"Cannot create a network namespace for the learner: {error}. Run as root, or use --kinds kill,stop.")
    with socket.create_server((host, int(port)), backlog=128) as listener:
        socket.send_fds(theirs, [b"x"], [listener.fileno()])
    os.environ |= {"HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}  # only the syncer is reachable
    os.execv(sys.executable, [sys.executable, *arguments])


if __name__ == "__main__":
    main()
