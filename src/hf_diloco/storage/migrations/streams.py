"""Converts what the syncer knows of streams of files: their lists of files, their catalogs and their bookmarks.

Only a learner can compute the keys of an earlier version, in ``file_keys``. The syncer asks for them when it joins, and
then continues as if the learner had sent no others.
"""

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

import msgspec

from hf_diloco.data.leases.bookmark import Bookmark, read_bookmark
from hf_diloco.data.leases.catalog import Catalog, Component, digest_of
from hf_diloco.data.leases.matching import matched
from hf_diloco.data.leases.state import DatasetState, DataState
from hf_diloco.protocol.data_records import DataSpec, split_keys
from hf_diloco.protocol.messages import Hello
from hf_diloco.storage.migrations.chain import Record

# These are places in the stored tuples.
_FILES = 10  # in a DataSpec
_KEYS, _SAMPLES, _FORMER_KEYS, _WEIGHTS, _CONTENT_KEYS = 1, 2, 8, 10, 12  # in a FileList up to format 13


def missing_key_versions(state: DataState, hello: Hello) -> tuple[int, ...]:
    """Return the versions of the keys to ask a learner for, because the run or its own checkpoint uses them."""
    if hello.data is None or hello.data.shards is None:
        return ()
    versions = {catalog.version for catalog in _catalogs(state, hello)}
    if _read_single_line(hello.bookmark) is not None:
        versions.add(0)
    needed = {version for version in versions if version < hello.data.shards.version}
    return () if needed <= {files.version for files in hello.other_files} else tuple(sorted(needed))


def in_keys_of_run(state: DataState, hello: Hello) -> Hello:
    """Describe a learner's stream in the version under which the run or its own checkpoint knows any of its files."""
    if hello.data is None or hello.data.shards is None or not hello.other_files:
        return hello
    spec, lists = hello.data, (hello.data.shards, *hello.other_files)
    for files in hello.other_files:
        hello = replace(hello, bookmark=_with_second_line(hello.bookmark, spec._replace(shards=files)))
    catalogs = _catalogs(state, hello)
    known = (files for files in lists if any(matched(one, files._replace(samples=())) for one in catalogs))
    return replace(hello, data=spec._replace(shards=next(known, spec.shards)), other_files=())


def _catalogs(state: DataState, hello: Hello) -> list[Catalog]:
    assert hello.data is not None
    datasets: Iterable[DatasetState | None] = (*state.datasets.values(), read_bookmark(hello.bookmark, hello.data))
    return [data.catalog for data in datasets if data is not None and data.catalog is not None]


def _read_single_line(text: str) -> Bookmark | None:
    try:
        bookmark = msgspec.json.decode(text, type=Bookmark)
    except msgspec.DecodeError:
        return None
    return bookmark if bookmark.label else None


def _with_second_line(text: str, spec: DataSpec) -> str:
    """Add the catalog to a bookmark of release 0.4, if its label shows that the files and the seed have not changed."""
    bookmark, files = _read_single_line(text), spec.shards
    if bookmark is None or files is None or files.version != 0:
        return text
    if bookmark.label != digest_of([files.family, str(spec.seed), *files.keys]):
        return text
    catalog = Catalog(files.family, spec.seed + bookmark.start, [Component() for _ in files.keys])
    catalog.register(files._replace(digest=digest_of(files.keys), epochs=(0,) * len(files.keys)), ())
    return f"{text}\n{msgspec.json.encode(catalog).decode()}"


def convert_file_lists_of_checkpoint(meta: Record) -> None:
    """Convert the lists of files of the first learner and of each dataset."""
    specs = [data["spec"] for data in meta["facts"].get("data", {}).get("datasets", {}).values()]
    for spec in filter(None, [meta["terms"]["hello"].get("data"), *specs]):
        _convert_file_list(spec)


def convert_file_lists_of_event(data_join: Record) -> None:
    """Convert a learner's list of files and the one in its plan, and then the bookmark, which needs the first."""
    for spec in (data_join["spec"], data_join["plan"][0]):
        _convert_file_list(spec)
    if _read_single_line(data_join.get("bookmark", "")) is not None:
        data_join["bookmark"] = _with_second_line(data_join["bookmark"], msgspec.convert(data_join["spec"], DataSpec))


def _convert_file_list(spec: Sequence[Any]) -> None:
    """Remove the keys of other versions, and name the source of each sample, which release 0.4 did not."""
    files = spec[_FILES] if len(spec) > _FILES else None
    # Today, the place of the weights has a number.
    if files is None or (len(files) > _WEIGHTS and isinstance(files[_WEIGHTS], int)):
        return
    del files[_CONTENT_KEYS:]
    del files[_FORMER_KEYS : _FORMER_KEYS + 1]
    samples = [sample for sample in files[_SAMPLES] if ":" in sample[0]]
    for key, digest in files[_SAMPLES]:
        if (source := _only_holder(key, files[_KEYS])) is not None:
            samples.append([f"{source}:{key}", digest])
    files[_SAMPLES] = samples


def keep_samples_by_source(meta: Record) -> None:
    """Move the samples that release 0.4 kept for a whole catalog to their components."""
    for data in meta["facts"].get("data", {}).get("datasets", {}).values():
        catalog = data.get("catalog") or {}
        for key, digest in catalog.pop("samples", {}).items():
            number = _only_holder(key, [component["keys"] for component in catalog["components"]])
            if number is not None:
                catalog["components"][number].setdefault("samples", {}).setdefault(key, digest)


def _only_holder(key: str, keys_by_source: Sequence[str]) -> int | None:
    holders = [source for source, keys in enumerate(keys_by_source) if key in split_keys(keys)]
    return holders[0] if len(holders) == 1 else None
