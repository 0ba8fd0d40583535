"""Writes a model's safetensors files one tensor at a time, to avoid keeping a second copy of the model in memory."""

import contextlib
import functools
import json
import math
import re
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

import safetensors.torch
import torch
from torch import Tensor

_BATCH_BYTES = 1 << 27
_SHARD_BYTES = 5 * 10**9
_LAYER = re.compile(r".*?\.\d+\.")


@dataclass(frozen=True)
class Weight:
    """A tensor that is not loaded yet. ``read`` returns it as a contiguous tensor on the CPU."""

    dtype: torch.dtype
    shape: tuple[int, ...]
    read: Callable[[], Tensor]

    @property
    def size_bytes(self) -> int:
        """The size of its values."""
        return self.dtype.itemsize * math.prod(self.shape)


def write_weights(
    weights: Mapping[str, Weight], target: Path, *, may_shard: bool = True, metadata: Mapping[str, str] | None = None
) -> None:
    """Write the model weights to the safetensors file ``target``, sharding them above 5 GB if ``may_shard`` is set."""
    max_bytes = _SHARD_BYTES if may_shard else math.inf
    shards = list(_pack(sorted(weights), lambda name: weights[name].size_bytes, max_bytes))
    if len(shards) <= 1:
        _write_file(weights, target, metadata or {})
        return
    weight_map: dict[str, str] = {}
    for number, names in enumerate(shards, start=1):
        path = target.with_stem(f"{target.stem}-{number:05d}-of-{len(shards):05d}")
        _write_file({name: weights[name] for name in names}, path, metadata or {})
        weight_map |= dict.fromkeys(names, path.name)
    total_bytes = sum(weight.size_bytes for weight in weights.values())
    index = {"metadata": {"total_size": total_bytes}, "weight_map": weight_map}
    target.with_name(f"{target.name}.index.json").write_text(json.dumps(index, indent=2) + "\n", encoding="utf-8")


@contextlib.contextmanager
def converted(
    weights: Mapping[str, Weight], save: Callable[[dict[str, Tensor], Path], None], directory: Path
) -> Iterator[dict[str, Weight]]:
    """Yield the weights as ``save`` writes them to temporary files in ``directory``. Each can be read only once.

    ``save`` is called with a batch of tensors and an empty directory to write them to. It may rename, split or fuse
    tensors, so the tensors of one layer are always passed in the same batch.
    """
    layers: dict[str, list[str]] = {}
    for name in sorted(weights):
        layer = _LAYER.match(name)
        layers.setdefault(layer[0] if layer else name.rsplit(".", 2)[0], []).append(name)
    batches = _pack(layers.values(), lambda names: sum(weights[name].size_bytes for name in names), _BATCH_BYTES)
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        saved: dict[str, Weight] = {}
        for number, batch in enumerate(batches):
            batch_directory = Path(scratch, str(number))
            batch_directory.mkdir()
            save({name: weights[name].read() for names in batch for name in names}, batch_directory)
            for path in sorted(batch_directory.glob("*.safetensors")):
                saved |= _weights_in(path)
        yield saved


def _weights_in(path: Path) -> dict[str, Weight]:
    """Memory-map a temporary file. It is deleted when its last tensor is read, so that the disk holds one model."""
    unread = safetensors.torch.load_file(path)

    def read(name: str) -> Tensor:
        if len(unread) == 1:
            path.unlink()
        return unread.pop(name)

    return {name: Weight(one.dtype, tuple(one.shape), functools.partial(read, name)) for name, one in unread.items()}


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


def _write_file(weights: Mapping[str, Weight], target: Path, metadata: Mapping[str, str]) -> None:
    """Write one safetensors file. The safetensors library would need all of its tensors in memory at once."""
    names = sorted(weights, key=lambda name: (-math.gcd(weights[name].size_bytes, 8), name))  # aligns every dtype
    header: dict[str, object] = {"__metadata__": {"format": "pt", **metadata}}
    end = 0
    for name in names:
        weight = weights[name]
        start = end
        end = end + weight.size_bytes
        header[name] = {"dtype": _dtype_name(weight.dtype), "shape": weight.shape, "data_offsets": [start, end]}
    encoded = json.dumps(header, separators=(",", ":")).encode()
    encoded += b" " * (-len(encoded) % 8)
    with target.open("wb") as output:
        output.write(len(encoded).to_bytes(8, "little") + encoded)
        for name in names:
            output.write(_bytes_of(weights[name]))


def _bytes_of(weight: Weight) -> memoryview:
    tensor = weight.read()
    assert (tensor.dtype, tensor.shape) == (weight.dtype, weight.shape), "the header must describe the tensor"
    return tensor.as_strided([tensor.numel()], [1]).view(torch.uint8).numpy().data


@functools.cache
def _dtype_name(dtype: torch.dtype) -> str:
    """Return the name that the safetensors library writes for a dtype, such as ``F32``."""
    example = safetensors.torch.save({"example": torch.zeros(1, dtype=dtype)})
    [(_, description)] = safetensors.deserialize(example)  # type: ignore[no-untyped-call]
    return str(description["dtype"])
