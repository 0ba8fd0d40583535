"""Disk faults for chaos tests. They affect only the syncer and run directory under test."""

import contextlib
from pathlib import Path

import psutil

from hf_diloco.storage.run_directory import RunDirectory


class DiskFaults:
    """Injects disk faults into one run."""

    def __init__(self, directory: RunDirectory) -> None:
        self._directory = directory
        self._limits: dict[psutil.Process, tuple[int, int]] = {}
        self._corrupted: set[Path] = set()

    def fill(self, syncer: psutil.Process) -> None:
        """Simulate a full disk by lowering the syncer's file size limit to the current size of the event tape."""
        _, hard = self._limits.setdefault(syncer, syncer.rlimit(psutil.RLIMIT_FSIZE))
        syncer.rlimit(psutil.RLIMIT_FSIZE, (self._directory.tape.stat().st_size, hard))

    def free(self) -> None:
        """Restore the file size limits that :meth:`fill` lowered."""
        while self._limits:
            syncer, limits = self._limits.popitem()
            with contextlib.suppress(psutil.NoSuchProcess):
                syncer.rlimit(psutil.RLIMIT_FSIZE, limits)

    def corrupt_checkpoint(self) -> bool:
        """Corrupt the latest checkpoint if there is an intact one to fall back to. Return True on success."""
        latest = sorted(self._directory.checkpoints.glob("step-*"))[-2:]
        if len(latest) < 2 or self._corrupted.intersection(latest):
            return False
        self._corrupted.add(latest[-1])
        fragment = min(latest[-1].glob("fragment-*"), default=latest[-1] / "checkpoint.json")
        with fragment.open("r+b") as file:
            first = file.read(1)[0]
            file.seek(0)
            file.write(bytes([first ^ 1]))
        return True
