"""Finds, identifies and signals the descendants of the current process, using only the standard library.

psutil's ``children`` loses a trainer whose wrapper exits during the call, which is likely just after a SIGTERM.
"""

import contextlib
import os
from collections.abc import Iterable, Sequence
from pathlib import Path

ACCELERATE_LAUNCH = "hf_diloco.processes.accelerate_launch"

_PROC = Path("/proc")
_PROGRAMS = ("accelerate", "accelerate-launch", "torchrun")
_MODULES = (
    "accelerate.commands.launch", "accelerate.commands.accelerate_cli", "torch.distributed.run", ACCELERATE_LAUNCH,
)  # fmt: skip
_NUM_WORDS = 6  # `python -u -m module` or `python /venv/bin/accelerate launch`; the script's arguments follow


def parents() -> dict[int, int]:
    """Map the id of each process on this host to the id of its parent."""
    found = {}
    for entry in _PROC.iterdir():
        if entry.name.isdigit():
            # Read as bytes, because Linux truncates process names even within a UTF-8 character.
            with contextlib.suppress(OSError, IndexError):  # it has just exited
                found[int(entry.name)] = int((entry / "stat").read_bytes().rpartition(b")")[2].split()[1])
    return found


def children(*pids: int) -> set[int]:
    """Return the direct children of the given processes."""
    return {pid for pid, parent in parents().items() if parent in pids}


def descendants(root: int | None = None) -> set[int]:
    """Return all descendants of a process, by default of the current one."""
    root = root or os.getpid()
    parent_of = parents()
    found = {root}
    while grown := {pid for pid, parent in parent_of.items() if parent in found} - found:
        found |= grown
    return found - {root}


def command_of(pid: int) -> list[str]:
    """Return the command line of a process, or an empty list if it is exiting or gone."""
    try:
        return [os.fsdecode(word) for word in (_PROC / str(pid) / "cmdline").read_bytes().split(b"\0") if word]
    except OSError:
        return []


def send(number: int, pids: Iterable[int]) -> None:
    """Send a signal to each of the processes that still exists."""
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


def is_launcher(command: Sequence[str]) -> bool:
    """Return whether a command line runs ``accelerate launch`` or ``torchrun``."""
    return any(os.path.basename(word) in _PROGRAMS or word in _MODULES for word in command[:_NUM_WORDS])
