"""Writes a model's safetensors files in batches, to avoid keeping a second copy of the model in memory."""

import json
import math
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

_BATCH_BYTES = 1 << 27
_SHARD_BYTES = 5 * 10**9
_COPY_BYTES = 1 << 22
_LAYER = re.compile(r".*?\.\d+\.")


@dataclass(frozen=True)
class _Entry:
    """Location of one tensor in a safetensors file."""

    name: str
    dtype: str
    shape: list[int]
    path: Path
    offset: int
    size_bytes: int


def write_weights(
    shapes: Mapping[str, Sequence[int]],
    save: Callable[[list[str], Path], None],
    target: Path,
    *,
    may_shard: bool = True,
    metadata: Mapping[str, str] | None = None,
) -> None:
    """Write the model weights to the safetensors file ``target``, sharding them above 5 GB if ``may_shard`` is set.

    ``save`` is called with a batch of tensor names and an empty directory to write them to. It may rename, split or
    fuse tensors, so the tensors of one layer are always passed in the same batch.
    """
    layers: dict[str, list[str]] = {}
    for name in sorted(shapes):
        layer = _LAYER.match(name)
        layers.setdefault(layer[0] if layer else name.rsplit(".", 2)[0], []).append(name)
    batches = _pack(layers.values(), lambda names: sum(4 * math.prod(shapes[name]) for name in names), _BATCH_BYTES)
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        files = []
        for number, batch in enumerate(batches):
            directory = Path(scratch, str(number))
            directory.mkdir()
            save([name for names in batch for name in names], directory)
            files += sorted(directory.glob("*.safetensors"))
        shards = list(_pack(files, lambda path: path.stat().st_size, _SHARD_BYTES if may_shard else math.inf))
        if len(shards) <= 1:
            _concatenate(files, target, metadata or {})
            return
        weight_map = {}
        total_bytes = 0
        for number, shard in enumerate(shards, start=1):
            path = target.with_stem(f"{target.stem}-{number:05d}-of-{len(shards):05d}")
            for entry in _concatenate(shard, path, metadata or {}):
                weight_map[entry.name] = path.name
                total_bytes += entry.size_bytes
    index = {"metadata": {"total_size": total_bytes}, "weight_map": weight_map}
    target.with_name(f"{target.name}.index.json").write_text(json.dumps(index, indent=2) + "\n", encoding="utf-8")


def _pack[T](items: Iterable[T], size: Callable[[T], int], limit: float) -> Iterator[list[T]]:
    """Group consecutive items into batches of limited total size. An oversized item gets its own batch."""
    group: list[T] = []
    total = 0
    for item in items:
        if group and total + size(item) > limit:
            yield group
            group = []
            total = 0
        group.append(item)
        total += size(item)
    if group:
        yield group


def _entries(path: Path) -> Iterator[_Entry]:
    with path.open("rb") as file:
        header = json.loads(file.read(int.from_bytes(file.read(8), "little")))
        data_offset = file.tell()
    header.pop("__metadata__", None)
    for name, fields in header.items():
        start, end = fields["data_offsets"]
        yield _Entry(name, fields["dtype"], fields["shape"], path, data_offset + start, end - start)


def _concatenate(sources: Sequence[Path], target: Path, metadata: Mapping[str, str]) -> list[_Entry]:
    """Combine several safetensors files into one, as the safetensors library does not support appending."""
    entries = [entry for path in sources for entry in _entries(path)]
    entries.sort(key=lambda entry: (-math.gcd(entry.size_bytes, 8), entry.name))  # keeps every dtype aligned
    header: dict[str, object] = {"__metadata__": {"format": "pt", **metadata}}
    end = 0
    for entry in entries:
        start = end
        end = end + entry.size_bytes
        header[entry.name] = {"dtype": entry.dtype, "shape": entry.shape, "data_offsets": [start, end]}
    encoded = json.dumps(header, separators=(",", ":")).encode()
    encoded += b" " * (-len(encoded) % 8)
    last_entries = {entry.path: entry for entry in entries}
    with target.open("wb") as output:
        output.write(len(encoded).to_bytes(8, "little") + encoded)
        for entry in entries:
            with entry.path.open("rb") as source:
                source.seek(entry.offset)
                for done in range(0, entry.size_bytes, _COPY_BYTES):
                    output.write(source.read(min(_COPY_BYTES, entry.size_bytes - done)))
            if last_entries[entry.path] is entry:
                entry.path.unlink()
    return entries
