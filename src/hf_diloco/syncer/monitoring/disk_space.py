"""Says what can be deleted from the directory of a finished run."""

import contextlib
import shlex
from collections import Counter
from collections.abc import Iterable
from pathlib import Path

from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.monitoring.formatting import shorter, size


def cleanup_lines(directory: RunDirectory) -> list[str]:
    """Give the command that deletes the checkpoints of a run, the space that it frees, and what is lost."""
    candidates = [*directory.checkpoint_kinds, directory.journal, directory.gone_back, directory.path / "shards"]
    candidates += directory.path.glob("backup-format-*")
    paths = sorted(path for path in candidates if any(path.glob("*")))
    if not (num_bytes := _freed_bytes(paths)):
        return []
    command = shlex.join(["rm", "-r", "--", *(str(shorter(path)) for path in paths)])
    return [
        f"To free {size(num_bytes)}, delete the checkpoints: {command}",
        "That keeps the model and the report, but the run can no longer be extended, rolled back or branched.",
    ]


def _freed_bytes(directories: Iterable[Path]) -> int:
    """Return the size of the files that have no hard link outside ``directories``, for example in a branch."""
    num_bytes = 0
    num_links: Counter[int] = Counter()
    for path in (path for directory in directories for path in directory.rglob("*")):
        with contextlib.suppress(OSError):
            stat = path.lstat()
            num_links[stat.st_ino] += 1
            if path.is_file() and num_links[stat.st_ino] == stat.st_nlink:
                num_bytes += stat.st_size
    return num_bytes
