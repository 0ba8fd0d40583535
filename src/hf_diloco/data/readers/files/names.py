"""Identifies the shards of a stream independently of their order, so that files can be added and removed."""

from __future__ import annotations

import os
import re
from collections import Counter
from collections.abc import Sequence
from pathlib import PurePath
from typing import Any, NamedTuple

import datasets
import xxhash

from hf_diloco.core.data_records import shard_key
from hf_diloco.data.sources.fingerprint import content_of

_VOLATILE = re.compile(r"@[0-9a-f]{40}(?=/)|\?.*")  # the commit of a Hub repository, and the signature of a URL


class ShardName(NamedTuple):
    """How a shard is shown to the user, and how it is recognized on other machines."""

    label: str
    identity: str


def name_of(arguments: Sequence[Any]) -> ShardName:
    """Name a shard after the arguments of its reader: a file and perhaps its row groups, or any other values.

    A local file is recognized by its base name and size, because machines mount a corpus in different places.
    """
    values = [value for value in map(_unwrapped, arguments) if value is not None]
    paths = [str(value) for value in values if isinstance(value, str | PurePath)]
    others = [value for value in values if not isinstance(value, str | PurePath)]
    digest = xxhash.xxh64_hexdigest(content_of(others)) if others else ""
    if not paths:
        return ShardName(f"shard {others[0] if others and isinstance(others[0], int) else digest}", digest)
    path = paths[0].rpartition("::")[2]  # without the protocol of a compressed file
    if os.path.isfile(path):
        return ShardName(path, f"{os.path.basename(path)} {os.path.getsize(path)} {digest}")
    path = _VOLATILE.sub("", path) if "://" in path else path
    return ShardName(path[:300], f"{path} {digest}")


def keys_of(names: Sequence[ShardName]) -> list[str]:
    """Return a distinct key for each shard. Shards with the same identity are numbered in the order of their paths."""
    keys = [""] * len(names)
    used: set[str] = set()
    attempts: Counter[str] = Counter()
    for index in sorted(range(len(names)), key=names.__getitem__):
        identity = names[index].identity
        while (key := shard_key(f"{identity!a} {attempts[identity]}")) in used:
            attempts[identity] += 1
        keys[index] = key
        used.add(key)
    return keys


def _unwrapped(value: Any) -> Any:
    if isinstance(value, datasets.Dataset):  # from to_iterable_dataset
        return [len(value), value.with_format(None)[:1]]
    if type(value).__name__ == "FilesIterable":
        value = value.args[0]
    return value[0] if isinstance(value, list) and len(value) == 1 else value
