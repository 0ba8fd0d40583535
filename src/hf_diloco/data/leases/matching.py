"""Recognizes the sources of a learner's stream among those that a run already knows, by the files they share.

A source is recognized by its files, and keeps its position even if it is dropped and added again. New files are read at
the end of their source's current pass. A file that moves to another source is read again from its start.

A local file is recognized by its base name and size, and by its content where those are ambiguous, so machines may
mount the corpus in different places. A remote file is recognized by its URL. Local and remote copies of a corpus
therefore count as different datasets.
"""

import re
from typing import NamedTuple

from hf_diloco.core.spans import positions_of
from hf_diloco.data.leases.catalog import Catalog, digest_of
from hf_diloco.protocol.data_records import MAX_COMPONENTS, FileList, FileOrder, buffer_per_file, split_keys

_NUM_SOURCES = re.compile(r"(?<=^shards)-\d+")  # part of the stored name of a family


class Changes(NamedTuple):
    """How a learner's files differ from those of the learner that joined before it."""

    num_added: int
    num_removed: int
    num_moved: int  # added to one source and removed from another


def matched(catalog: Catalog, files: FileList) -> FileList | None:
    """Assign each of a learner's sources a known or new component. Return None if none of them is known."""
    if files.version != catalog.version or _NUM_SOURCES.sub("", files.family) != _NUM_SOURCES.sub("", catalog.family):
        return None
    numbers: dict[int, int] = {}
    for *_, source, number in sorted(_candidates(catalog, files)):
        if source not in numbers and number not in numbers.values():
            numbers[source] = number
    new = [source for source in range(len(files.keys)) if source not in numbers]
    if not numbers or len(catalog.components) + len(new) > MAX_COMPONENTS:
        return None
    numbers |= {source: number for number, source in enumerate(new, len(catalog.components))}
    # Equal lists of keys can belong to different sources, so the digest covers the place of each.
    keys = {number: files.keys[source] for source, number in numbers.items()}
    digest = digest_of(keys.get(number, "") for number in range(max(keys) + 1))
    return files._replace(digest=digest, components=tuple(numbers[source] for source in sorted(numbers)))


def changes(catalog: Catalog, files: FileList) -> Changes:
    """Compare a matched list of files with the newest one of the catalog."""
    before = {
        (number, component.key(index))
        for number, component in enumerate(catalog.components)
        for index in positions_of(component.listed.get(catalog.newest, ()))
    }
    sources = zip(files.component_numbers, files.keys, strict=True)
    after = {(number, key) for number, keys in sources for key in split_keys(keys)}
    moved = {key for _, key in after - before} & {key for _, key in before - after}
    return Changes(len(after - before), len(before - after), len(moved))


def reordered(catalog: Catalog, files: FileList) -> dict[int, str]:
    """Find the components in which a matched list has other examples at the same offsets. Give a clause for each."""
    stored = {(number, one.key): one for number, part in enumerate(catalog.components) for one in part.orders}
    found: dict[int, str] = {}
    for own in files.orders:
        number = files.component_numbers[own.source]
        if (number, own.key) in stored and (difference := _order_difference(own, stored[number, own.key])):
            found.setdefault(number, difference)
    return found


def _order_difference(own: FileOrder, other: FileOrder) -> str | None:
    if list(map(buffer_per_file, own.buffer_sizes)) != list(map(buffer_per_file, other.buffer_sizes)):
        sizes = [" and ".join(f"{size:,}" for size in one.buffer_sizes) or "none" for one in (own, other)]
        return f"its shuffle buffer is {sizes[0]} instead of {sizes[1]}"
    if own.num_skipped != other.num_skipped:
        return f"it skips {own.num_skipped:,} rows of a file instead of {other.num_skipped:,}"
    if None not in (own.selection, other.selection) and own.selection != other.selection:
        return "its filters or its packing make other examples of the same rows"
    return None


def _candidates(catalog: Catalog, files: FileList) -> list[tuple[int, bool, int, int]]:
    """Return the pairs of a source and a component that may be the same, each after two numbers to rank it by."""
    known = [set(split_keys(component.keys)) for component in catalog.components]
    candidates = []
    for source, keys in enumerate(files.keys):
        own, samples = set(split_keys(keys)), files.samples_of(source)
        for number, component in enumerate(catalog.components):
            num_common = len(own & known[number])
            if num_common and all(component.samples.get(key, digest) == digest for key, digest in samples.items()):
                candidates.append((-num_common, source != number, source, number))
    return candidates
