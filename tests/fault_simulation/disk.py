"""Adds flush times, locks, kills at any write and power cuts to real files.

A power cut loses the bytes that were not flushed. Changes to directories, such as renames, are taken to be durable.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
from pathlib import Path
from typing import Any

from fault_simulation.scheduler import Process, current_process, scheduler

# Paths end up in files, and so in checksums. This name of the working directory is the same in every simulation.
ROOT = Path("/proc/self/cwd")
EPOCH_SECONDS = 1e9  # the wall clock at the start

_WRITES = frozenset({"open", "os.rename", "os.remove", "os.link", "os.mkdir", "os.rmdir", "os.truncate"})


class Disk:
    """The file systems of all simulated hosts."""

    def __init__(self) -> None:
        self._descriptors: list[int] = []
        self.reset(0.0)

    def reset(self, flush_seconds: float) -> None:
        self.flush_seconds = flush_seconds
        self.full_until: dict[str, float] = {}  # by process name
        # A process notices a full disk only when a write fails. From then on, it may stall until there is room.
        self.stalled_until: dict[Process, float] = {}
        self._flushed_bytes: dict[int, int] = {}  # by inode
        self._lock_holders: dict[int, Process] = {}  # likewise
        while self._descriptors:
            os.close(self._descriptors.pop())

    def fsync(self, descriptor: int) -> None:
        process, found = current_process(), os.fstat(descriptor)
        process.before_write("flush")
        scheduler.sleep(self.flush_seconds * scheduler.rng.random())
        if stat.S_ISREG(found.st_mode):
            if scheduler.now < self.full_until.get(process.name, 0.0):
                self.stalled_until[process] = self.full_until[process.name]
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            if found.st_ino not in self._flushed_bytes:
                self._descriptors.append(os.dup(descriptor))  # so that no other file gets this inode
            self._flushed_bytes[found.st_ino] = found.st_size
            os.utime(descriptor, (EPOCH_SECONDS + scheduler.now,) * 2)
        process.before_write("return from flush")

    def flock(self, descriptor: Any, operation: int) -> None:
        inode = os.fstat(descriptor if isinstance(descriptor, int) else descriptor.fileno()).st_ino
        holder = self._lock_holders.get(inode)
        if operation == fcntl.LOCK_UN:
            self._lock_holders.pop(inode, None)
        elif holder is not None and holder.is_alive:
            raise BlockingIOError(errno.EWOULDBLOCK, f"locked by {holder.name}")
        else:
            self._lock_holders[inode] = current_process()

    def cut_power(self, directory: Path) -> None:
        """Drop some or all of the unflushed end of each file."""
        for path in sorted(path for path in directory.rglob("*") if path.is_file()):
            found = path.stat()
            num_flushed = self._flushed_bytes.get(found.st_ino, 0)
            kept = scheduler.rng.choice([0.0, scheduler.rng.random()])
            if found.st_size > num_flushed:
                os.truncate(path, num_flushed + int(kept * (found.st_size - num_flushed)))


def audit(event: str, args: tuple[Any, ...]) -> None:
    """Tell the current process that it is about to change a file. This is a hook for `sys.addaudithook`."""
    if event not in _WRITES or (process := current_process()) is None or isinstance(args[0], int):
        return
    if event == "open" and not args[2] & (os.O_WRONLY | os.O_RDWR):
        return
    path = str(args[0]).removeprefix(f"{ROOT}/")
    if not path.startswith("/"):
        process.before_write(f"{event.removeprefix('os.')} {path}")


disk = Disk()
