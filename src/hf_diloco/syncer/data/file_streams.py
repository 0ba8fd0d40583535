"""Compares a learner's stream of files with the one that the run, or a checkpoint's bookmark, has positions in."""

import msgspec

from hf_diloco.data.leases.bookmark import Bookmark, read_bookmark
from hf_diloco.data.leases.catalog import Catalog
from hf_diloco.data.leases.ledger import DataLedger
from hf_diloco.data.leases.matching import matched, reordered
from hf_diloco.data.leases.state import DatasetState
from hf_diloco.protocol.data_records import DataSpec, FileList


def in_catalog(spec: DataSpec, data: DatasetState) -> DataSpec | None:
    """Describe a stream as a reader of a dataset, if the two have files in common."""
    files = data.catalog and spec.shards and matched(data.catalog, spec.shards)
    return spec._replace(dataset=data.spec.dataset, shards=files) if files else None


def reordered_sources(data: DatasetState, files: FileList) -> dict[int, str]:
    """Describe the changes of preprocessing that move a stream's examples, by the number of the source."""
    if data.catalog is None or (own := matched(data.catalog, files)) is None:
        return {}
    return reordered(data.catalog, own)


def harmful_change(data: DatasetState, files: FileList, *, is_shared: bool = False) -> str | None:
    """Describe a change of preprocessing in a source that has a partly trained file, or that others are reading."""
    changed = reordered_sources(data, files).items()
    return next((text for number, text in changed if is_shared or data.has_partly_trained_file(number)), None)


def why_bookmark_is_unusable(bookmark: str, spec: DataSpec) -> str | None:
    """Return why a stream cannot continue at the position in a checkpoint, with the remedy."""
    if spec.shards is None:
        if not bookmark:
            return None
        return "Its checkpoint has read the stream file by file, which this stream does not allow. Restore the stream."
    if not bookmark:
        return (
            "Its checkpoint is from plain training, so it has no position in a partition of these files. To continue "
            "at the right example, remove shard_dataset: the syncer divides the stream."
        )
    data = read_bookmark(bookmark, with_seed_of(bookmark, spec))
    if data is None:
        return "The position that its checkpoint holds is damaged, or belongs to another stream. Resume from another."
    if in_catalog(spec, data) is None:
        return (
            "Its checkpoint holds a position in other files, so any examples that both streams have would be trained "
            "on again. Use the files and the partition of the learner that saved it."
        )
    if change := harmful_change(data, spec.shards):
        return (
            f"Its training stream has the files of its checkpoint, but {change}, so a partly read file would continue "
            "at the wrong example. Restore the stream's shuffle, skip, filters and packing."
        )
    return None


def with_seed_of(bookmark: str, spec: DataSpec) -> DataSpec:
    """Give a stream the seed of the order that a bookmark refers to. An unseeded script has another in each process."""
    position, _, files = bookmark.partition("\n")
    try:
        start = msgspec.json.decode(position, type=Bookmark).start
        return spec._replace(seed=msgspec.json.decode(files, type=Catalog).seed - start)
    except msgspec.DecodeError:
        return spec


def start_from_bookmark(ledger: DataLedger, bookmark: str, spec: DataSpec) -> None:
    """Add a stream to the ledger at the position of a usable bookmark."""
    data = read_bookmark(bookmark, spec)
    assert data is not None
    ledger.adopt(data)
