"""Defines the format of a run directory, and backs up a run before it is resumed in a newer format.

``storage/migrations/`` converts the records of a run while they are loaded.
"""

import os
import shutil
from pathlib import Path

import msgspec

from hf_diloco import __version__
from hf_diloco.errors import DiLoCoError, UnsupportedError
from hf_diloco.limits import read_json
from hf_diloco.storage import tape_parts
from hf_diloco.storage.files import building, exists, link_or_copy
from hf_diloco.storage.migrations.chain import FIRST_FORMAT
from hf_diloco.storage.migrations.directory import MARKERS

RUN_FORMAT = 15  # Raise it once in each release that changes a stored record.
NAME = "format.json"
_BACKED_UP = (
    "checkpoints", "joint", "hourly", "fallback", "journal", "model", "tape", "tape.jsonl", "config.json", NAME,
    "status.json", "faults.jsonl", "rollback.json", "run-id", "epochs", "learner_ids.json",
    "shard.json", "evicted", "mirror.json", "quarantine.jsonl", "evaluated", "held-fragments",
    "clock.json", "spike.json", "before-spike", "possible-learners", "job.tar.gz", *MARKERS,
)  # fmt: skip


class RunFormat(msgspec.Struct):
    """The content of ``format.json``."""

    format: int
    written_by: str = "(unknown version)"


def check_format(run_dir: Path) -> int:
    """Return a run directory's format version. Raise ``UnsupportedError`` if a newer release wrote it."""
    path = run_dir / NAME
    if not exists(path):
        return FIRST_FORMAT
    try:
        found = msgspec.convert(read_json(path), RunFormat)
    except (OSError, ValueError, msgspec.ValidationError) as error:
        raise DiLoCoError(f"{path} cannot be read: {error}. Restore it from a backup.") from None
    if found.format > RUN_FORMAT:
        raise UnsupportedError(
            f"The run in {run_dir} has format {found.format}, written by hf-diloco {found.written_by}. hf-diloco "
            f"{__version__} reads formats up to {RUN_FORMAT}. Upgrade hf-diloco to open this run."
        )
    return found.format


def current_format() -> str:
    """Return the ``format.json`` content that this release writes."""
    return msgspec.json.encode(RunFormat(RUN_FORMAT, __version__)).decode() + "\n"


def back_up(run_dir: Path, backup: Path) -> None:
    """Copy a run, including the shards in its directory, so that the release that wrote it can still resume it.

    Weights and large files are hard-linked, so this takes little time and space. They never change afterwards:
    checkpoints are replaced as a whole, a full tape file is not appended to, and appending to a journal keeps it valid.
    """

    def copy(source: str | Path, target: str | Path) -> None:
        is_shared = Path(source).suffix == ".safetensors" or os.path.getsize(source) >= tape_parts.PART_BYTES
        (link_or_copy if is_shared else shutil.copy2)(source, target)

    with building(backup) as temporary:
        for directory in (run_dir, *run_dir.glob("shards/*/")):
            for path in (directory / name for name in _BACKED_UP if exists(directory / name)):
                target = temporary / path.relative_to(run_dir)
                target.parent.mkdir(parents=True, exist_ok=True)
                if path.is_dir():
                    shutil.copytree(path, target, copy_function=copy)
                else:
                    copy(path, target)
