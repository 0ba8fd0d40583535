"""Computes, in a learner, the keys by which a run of release 0.4 or 0.5 knows the files of its stream.

The keys decide the order of the files, so a stream keeps the version that it began with. Version 0, of release 0.4,
opened no file and ignored archive members and queries. Version 1, of release 0.5, hashed every local file.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from hf_diloco.data.readers.files.names import FileName, keys_of, numbered_keys
from hf_diloco.data.readers.files.split_stream import SplitStream
from hf_diloco.data.sources.source import Source
from hf_diloco.protocol.data_records import FileList


def with_key_version(source: Source, version: int) -> Source:
    """Return a stream of files with the keys and the shuffling of a version. Version 1 opens every local file."""
    split, files = source.split, source.spec.shards
    assert split is not None
    assert files is not None
    if version == files.version:
        return source
    if version == 0:
        converted = split.with_keys(_keys_of_places, seeds_by_depth=True)
    else:
        converted = split.with_keys(partial(keys_of, digests=split.digests, hashes_all=True))
    names = {file: name for name, file in _files_by_name(converted).items()}
    own = _files_by_name(split)
    samples = tuple((names[own[name]], digest) for name, digest in files.samples)
    orders = tuple(one._replace(key=names[own[f"{one.source}:{one.key}"]].partition(":")[2]) for one in files.orders)
    files = files._replace(keys=converted.keys, samples=samples, orders=orders, version=version)
    return replace(source, split=converted, spec=source.spec._replace(shards=files))


def file_lists(source: Source, versions: Sequence[int]) -> tuple[FileList, ...]:
    """Describe a stream of files in each of the versions."""
    specs = (with_key_version(source, version).spec for version in versions)
    return tuple(spec.shards for spec in specs if spec.shards is not None)


def _keys_of_places(names: Sequence[FileName]) -> list[str]:
    return numbered_keys([(name.label, name.place) for name in names])


def _files_by_name(split: SplitStream) -> dict[str, tuple[int, int, int]]:
    """Identify the files of a stream, by the names that ``FileList.samples`` has for them."""
    return {
        f"{source}:{key}": (source, id(file.reader), file.number)
        for source, component in enumerate(split.components)
        for key, file in component.shards.items()
    }
