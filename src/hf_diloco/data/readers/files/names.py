"""Identifies the files of a stream independently of each other, so that files can be added and removed."""

import os
import re
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile
from pathlib import PurePath
from typing import Any, NamedTuple

import datasets
import xxhash

from hf_diloco.data.readers.read_errors import wait_to_retry
from hf_diloco.data.sources.fingerprint import content_of
from hf_diloco.protocol.data_records import file_key

KEY_VERSION = 2  # see FileList.version

_COMMIT = re.compile(r"@[0-9a-f]{40}(?=/)")  # of a Hub repository
_CREDENTIAL = re.compile(r"sig|token|expir|credential|auth|secret|api_?key|hmac|jwt", re.IGNORECASE)
# In these formats, the size depends on the content. Arrays of tokens often have the same name and size in every folder.
_VARIABLE_SIZE_SUFFIXES = (
    *(".parquet", ".json", ".jsonl", ".ndjson", ".csv", ".tsv", ".txt", ".xml"),
    *(".tar", ".zip", ".gz", ".zst", ".zstd", ".xz", ".bz2", ".lz4"),
    *(".jpg", ".jpeg", ".png", ".webp", ".flac", ".mp3", ".ogg", ".mp4", ".pdf"),
)
_NUM_HASHED_BYTES = 4096  # at each end of a local file
_NUM_THREADS = 16  # a network file system takes milliseconds to open a file


class FileName(NamedTuple):
    """How a file is shown to the user, and how it is recognized on other machines."""

    label: str
    place: str  # its URL, or the base name and size of a local file
    selector: str = ""  # the member of an archive, and the query of a URL
    local_path: str = ""
    modified_at: float = 0.0  # of a local file; tells whether two ranks see the same one

    @property
    def identity(self) -> str:
        """What tells the file from others without opening it."""
        return self.place + self.selector


def name_of(arguments: Sequence[Any]) -> FileName:
    """Name a file after the arguments of its reader: a path and perhaps its row groups, or any other values.

    The directory of a local file is left out, because machines mount a corpus in different places.
    """
    values = [value for value in map(_unwrapped, arguments) if value is not None]
    paths = [str(value) for value in values if isinstance(value, str | PurePath)]
    others = [value for value in values if not isinstance(value, str | PurePath)]
    digest = xxhash.xxh64_hexdigest(content_of(others)) if others else ""
    if not paths:
        return FileName(f"shard {others[0] if others and isinstance(others[0], int) else digest}", digest)
    member, _, path = paths[0].rpartition("::")  # as in zip://member::archive
    member = member.partition("?")[0]
    if os.path.isfile(path):
        status = os.stat(path)
        return FileName(path, f"{os.path.basename(path)} {status.st_size} {digest}", member, path, status.st_mtime)
    path, _, query = _COMMIT.sub("", path).partition("?") if "://" in path else (path, "", "")
    # The query of a signed URL changes with every signature, while any other query may select the file.
    is_signed = any(_CREDENTIAL.search(parameter.partition("=")[0]) for parameter in query.split("&"))
    return FileName(path[:300], f"{path} {digest}", member + ("" if is_signed else query))


def keys_of(
    names: Sequence[FileName], digests: dict[FileName, str] | None = None, *, hashes_all: bool = False
) -> list[str]:
    """Return a distinct key for each file.

    A local file is opened only if its name and size may not identify it, because a file system that is linked to a
    bucket fetches the whole file at its first access.

    Args:
        names: The files of one source.
        digests: The known digests of the content of files. Those that are computed are added to it.
        hashes_all: Whether to open every local file.
    """
    counts = Counter(name.identity for name in names)
    hashed = {name for name in names if name.local_path and (hashes_all or _is_ambiguous(name, counts))}
    digests = {} if digests is None else digests
    digests.update(_content_digests(hashed - digests.keys()))
    return numbered_keys([(name.label, name.identity + (digests[name] if name in hashed else "")) for name in names])


def source_name(labels: Sequence[str]) -> str:
    """Return the last two parts of the directory that the files of a source have in common, if there is one."""
    levels = zip(*(label.split("/")[:-1] for label in labels), strict=False)  # labels may be URLs
    shared = takewhile(lambda names: len(set(names)) == 1, levels)
    parts = [names[0].rpartition("@")[2] for names in shared]  # without a password before a host name
    return "/".join(filter(None, parts[-2:]))


def numbered_keys(names: Sequence[tuple[str, str]]) -> list[str]:
    """Return a key for each label and identity. Equal identities are numbered in the order of their labels."""
    keys = [""] * len(names)
    used: set[str] = set()
    attempts: Counter[str] = Counter()
    for index in sorted(range(len(names)), key=names.__getitem__):
        _, identity = names[index]
        while (key := file_key(f"{identity!a} {attempts[identity]}")) in used:
            attempts[identity] += 1
        keys[index] = key
        used.add(key)
    return keys


def _is_ambiguous(name: FileName, counts: Mapping[str, int]) -> bool:
    return counts[name.identity] > 1 or not name.local_path.lower().endswith(_VARIABLE_SIZE_SUFFIXES)


def _content_digests(names: Collection[FileName]) -> dict[FileName, str]:
    paths = list({name.local_path for name in names})
    with ThreadPoolExecutor(_NUM_THREADS) as pool:
        by_path = dict(zip(paths, pool.map(_content_digest, paths), strict=True))
    return {name: by_path[name.local_path] for name in names}


def _content_digest(path: str) -> str:
    """Hash both ends of a file. An error is never ignored, because the file would count as new and be read again."""
    num_retries = 0
    while True:
        try:
            with open(path, "rb") as file:
                start = file.read(_NUM_HASHED_BYTES)
                file.seek(-len(start), os.SEEK_END)
                return xxhash.xxh64_hexdigest(start + file.read())
        except OSError as error:
            wait_to_retry(error, path, num_retries)
            num_retries += 1


def _unwrapped(value: Any) -> Any:
    if isinstance(value, datasets.Dataset):  # from to_iterable_dataset
        return [len(value), value.with_format(None)[:1]]
    if type(value).__name__ == "FilesIterable":
        value = value.args[0]
    return value[0] if isinstance(value, list) and len(value) == 1 else value
