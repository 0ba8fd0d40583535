"""A 2 MB file system for testing a full disk."""

import shutil
import subprocess
from pathlib import Path

import pytest


class SmallDisk:
    """A small file system mounted at ``path``. Skips the test if mounting is not allowed."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.mkdir()
        command = ["mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", str(path)]
        mounted = subprocess.run(command, capture_output=True, text=True, check=False)
        if mounted.returncode != 0:
            pytest.skip(f"no file system can be mounted here: {mounted.stderr.strip()}")

    def fill(self) -> None:
        with (self.path / "filler").open("wb", buffering=0) as file:
            while shutil.disk_usage(self.path).free:
                file.write(bytes(4096))

    def make_room(self) -> None:
        (self.path / "filler").unlink()

    def unmount(self) -> None:
        subprocess.run(["umount", "--lazy", str(self.path)], check=True)
