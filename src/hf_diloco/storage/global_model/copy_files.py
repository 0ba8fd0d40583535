"""Reads and writes files with one copy of a fragment. They are not synced, so each has a digest."""

import contextlib
import logging
from pathlib import Path
from typing import NamedTuple

from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor

from hf_diloco.algorithm.codec import digest

logger = logging.getLogger(__name__)

# This directory of a run or a shard has a folder of such files for each fragment.
DIRECTORY = "held-fragments"


class StoredCopy(NamedTuple):
    """The contents of a file."""

    value: Tensor
    metadata: dict[str, str]


def write_copy(path: Path, value: Tensor, **metadata: str) -> None:
    """Replace a file, or log why that fails."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        # The previous copy may still be mapped into memory.
        path.unlink(missing_ok=True)
        save_file({"value": value}, path, metadata={**metadata, "digest": digest(value)})
    except (OSError, SafetensorError) as error:
        logger.warning("[syncer] %s cannot be written, so the run continues without this copy: %s", path, error)
        with contextlib.suppress(OSError):
            path.unlink()


def read_copy(path: Path) -> StoredCopy | None:
    """Return the contents of a file, or ``None`` if it is missing or damaged."""
    try:
        with safe_open(path, "pt") as file:
            stored = StoredCopy(file.get_tensor("value"), file.metadata() or {})
    except OSError, SafetensorError:
        return None
    return stored if stored.metadata.get("digest") == digest(stored.value) else None
