"""Reads the record of who has saved the files in a directory. ``integrations/shared/saving/results.py`` writes it."""

import contextlib
import re
from collections.abc import Iterable
from pathlib import Path

import msgspec

RECORD = ".hf-diloco-results.json"
WEIGHTS = re.compile(r"model(-\d+-of-\d+)?\.safetensors(\.index\.json)?")  # the files of one model
WEIGHT_KEYS = {"model.safetensors", "adapter_model.safetensors"}  # in the record, where shards share one key

Priority = tuple[int, float]


class Entry(msgspec.Struct):
    """Describes the save that has last written a file."""

    priority: Priority
    published_ns: int
    run_key: str = ""


def priority(path: Path) -> Priority:
    """Return the overwrite priority recorded for a file, or the lowest priority if no learner has published it."""
    entry = read_record(path.parent).get(key_of(path.name))
    return entry.priority if entry and path.stat().st_mtime_ns <= entry.published_ns else (0, 0)


def saving_run(origins: Iterable[str]) -> str:
    """Return the key of the run whose learner has saved the model in one of these directories, if any has."""
    for directory in map(Path, origins):
        with contextlib.suppress(OSError):  # It may be the name of a model on the Hub.
            weights = [path for path in directory.iterdir() if key_of(path.name) in WEIGHT_KEYS]
            if weights and all(priority(path) > (0, 0) for path in weights):
                return read_record(directory)[key_of(weights[0].name)].run_key
    return ""


def key_of(name: str) -> str:
    """Return the key of a file in the record."""
    return "model.safetensors" if WEIGHTS.fullmatch(name) else name


def read_record(directory: Path) -> dict[str, Entry]:
    """Return the entries of a directory by key. A damaged record counts as empty."""
    try:
        return msgspec.json.decode((directory / RECORD).read_bytes(), type=dict[str, Entry])
    except FileNotFoundError, msgspec.DecodeError:
        return {}
