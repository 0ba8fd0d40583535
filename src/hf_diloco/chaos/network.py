"""``python -m hf_diloco.chaos.network WEATHER ARGS...``: Python with these arguments, behind a network that can fail.

Python gets a network namespace of its own, in which nothing but the syncer can be reached, at its own address. What is
sent there comes out of a relay on this side, a process that ends with the one inside. The file WEATHER holds what is
wrong with the network, in one word; if it is not there, nothing is.

cut      silent both ways: nothing is forwarded, nothing is closed
one_way  the same for what the syncer sends
slow     thin and late: each connection carries 50 kB/s, 0.3 s late
reset    all connections end, in the middle of what they carry
drop     3,000 bytes vanish from the middle of each connection, both ways

Works as root, and as any user where the system lets users make namespaces. Only the standard library is loaded here.
"""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import fcntl
import os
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
_LATE_SECONDS = 0.3
_THIN_BYTES_PER_SECOND = 50_000
_TICK_SECONDS = 0.05


class Relay:
    """Carries connections between a learner and the syncer.

    Args:
        weather: the file.
        host: of the syncer.
        port: of the syncer.
    """

    def __init__(self, weather: Path, host: str, port: int) -> None:
        self._file = weather
        self._syncer = (host, port)
        self._weather = ""
        self._connections: set[tuple[asyncio.StreamWriter, asyncio.StreamWriter]] = set()
        self._to_tear: set[asyncio.StreamWriter] = set()  # from which bytes are still to vanish

    async def serve(self, listener: socket.socket, is_needed: Callable[[], bool]) -> None:
        """Relay what comes to this socket, as long as that is needed."""
        server = await asyncio.start_server(self._relay, sock=listener, limit=_BLOCK_BYTES)
        while is_needed():
            before = self._weather
            self._weather = self._read()
            if self._weather != before and self._weather == "reset":
                for writer in [writer for pair in self._connections for writer in pair]:
                    _abort(writer)
            if self._weather != before and self._weather == "drop":
                self._to_tear = {writer for pair in self._connections for writer in pair}
            await asyncio.sleep(_TICK_SECONDS)
        server.close()

    def _read(self) -> str:
        return self._file.read_text().strip() if self._file.exists() else ""

    async def _relay(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await self._silence("cut")
        try:
            other_reader, other_writer = await asyncio.open_connection(*self._syncer, limit=_BLOCK_BYTES)
        except OSError:  # the syncer is not there
            return _abort(writer)
        pair = (writer, other_writer)
        self._connections.add(pair)
        up = self._pump(reader, other_writer, "cut")
        down = self._pump(other_reader, writer, "cut", "one_way")
        await asyncio.gather(up, down)
        self._connections.discard(pair)

    async def _pump(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *silent: str) -> None:
        """One direction, until its end; ``silent``: in which weather nothing comes through."""
        with contextlib.suppress(OSError):
            while block := await reader.read(_BLOCK_BYTES):
                if self._weather == "slow":
                    await asyncio.sleep(_LATE_SECONDS + len(block) / _THIN_BYTES_PER_SECOND)
                await self._silence(*silent)
                if writer in self._to_tear:
                    self._to_tear.discard(writer)
                    block = block[:-_DROPPED_BYTES]
                writer.write(block)
                await writer.drain()
        await self._silence(*silent)
        writer.close()

    async def _silence(self, *weather: str) -> None:
        while self._weather in weather:
            await asyncio.sleep(_TICK_SECONDS)


def _abort(writer: asyncio.StreamWriter) -> None:
    """End a connection with RST."""
    with contextlib.suppress(OSError):
        writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


def isolate() -> None:
    """Leave the network for a namespace with loopback only.

    Raises:
        OSError: the system does not let this user.
    """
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


def main() -> None:
    """Fork the relay; then isolate this process, hand it the listening socket, and become the command."""
    weather, *arguments = sys.argv[1:]
    host, _, port = os.environ["HF_DILOCO_SYNCER"].rpartition(":")
    ours, theirs = socket.socketpair()
    parent = os.getpid()
    if not os.fork():
        for number in (signal.SIGTERM, signal.SIGINT):  # a learner that is told to stop still needs its network
            signal.signal(number, signal.SIG_IGN)
        ctypes.CDLL(None).prctl(_PR_SET_NAME, b"hfd-network")
        theirs.close()
        if fds := socket.recv_fds(ours, 1, 1)[1]:
            relay = Relay(Path(weather), host, int(port))
            asyncio.run(relay.serve(socket.socket(fileno=fds[0]), lambda: os.getppid() == parent))
        os._exit(0)
    try:
        isolate()
    except OSError as error:
        sys.exit(f"Cannot create a network namespace for the learner: {error}. Run as root, or use --kinds kill,stop.")
    with socket.create_server((host, int(port)), backlog=128) as listener:
        socket.send_fds(theirs, [b"x"], [listener.fileno()])
    os.environ |= {"HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}  # there is nothing but the syncer
    os.execv(sys.executable, [sys.executable, *arguments])


if __name__ == "__main__":
    main()
