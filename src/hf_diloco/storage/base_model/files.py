"""Finds the tensors of a model in the safetensors files that it was loaded from.

Tensors are matched by their values, because libraries rename them while loading, and scripts may change them. A
tensor of the model may also be a sequence of equally shaped tensors of the files, like fused experts, or have more or
fewer rows than in the files, like resized embeddings. The values up to the first block that differs need no upload.
"""

import itertools
import logging
import math
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import torch
import xxhash
from huggingface_hub import constants
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from hf_diloco.protocol.messages import BaseTensor
from hf_diloco.storage.base_model.digests import hash_tensor

logger = logging.getLogger(__name__)

MAX_SUBFOLDERS = 2  # levels below a model's directory
_NUM_FIRST_VALUES = 64  # compared before the rest is read

Shape = tuple[int, ...]


def base_names(model: nn.Module) -> list[str]:
    """Return the Hub ids or the directories that the configurations of a model and its parts came from."""
    configs = (getattr(module, "config", None) for module in model.modules())
    return list(dict.fromkeys(filter(None, map(config_origin, configs))))


def config_origin(config: object) -> str:
    """Return the Hub id or the directory of a Transformers or diffusers configuration, or an empty string."""
    return str(getattr(config, "name_or_path", None) or getattr(config, "_name_or_path", None) or "")


def cached_revisions(repository: str) -> Path:
    """Return the directory of this host's Hub cache that has a subdirectory for each commit of a model."""
    return Path(constants.HF_HUB_CACHE, f"models--{repository.replace('/', '--')}", "snapshots")


def base_files(name: str, pattern: str = "*.safetensors") -> list[Path]:
    """Return the weight files in a directory, or in the cached revisions of a Hub model. Subfolders come last."""
    paths: list[Path] = []
    try:
        roots = [Path(name)] if Path(name).is_dir() else sorted(cached_revisions(name).iterdir())
        for depth, root in itertools.product(range(MAX_SUBFOLDERS + 1), roots):
            paths += sorted(root.absolute().glob("*/" * depth + pattern))
    except OSError as error:
        logger.debug("The files of %r cannot be listed: %s", name, error)
    return paths


def map_tensors(path: Path) -> dict[str, Tensor]:
    """Map the tensors of a safetensors file into memory, without reading them."""
    with safe_open(path, "pt") as file:
        return {key: file.get_tensor(key) for key in file.keys()}  # noqa: SIM118


def stored_digest(name: str) -> str:
    """Identify the weights of a directory or a cached Hub model, whatever their names, files and precision are.

    This reads the first values of each tensor. It returns an empty string if there are no readable safetensors files,
    or if the cache has them for several revisions.
    """
    paths = base_files(name)
    if not Path(name).is_dir() and len({path.parent for path in paths}) > 1:
        return ""
    digests = set()
    try:
        for path in (path for path in paths if path.parent == paths[0].parent):
            for tensor in map_tensors(path).values():
                digests.add(hash_tensor(tensor.reshape(-1)[:_NUM_FIRST_VALUES].to(torch.bfloat16), ()))
    except (OSError, MemoryError, RuntimeError, SafetensorError) as error:
        logger.info("The weights of %r cannot be read: %s", name, error)
        return ""
    return xxhash.xxh3_64_hexdigest(b"".join(sorted(digests))) if digests else ""


class _Source(NamedTuple):
    path: Path
    key: str
    stored: Tensor
    dtype: torch.dtype  # that it was loaded in

    def read(self, start: int, like: Tensor) -> Tensor:
        """Return as many values as ``like`` has, in its type, viewed as bytes."""
        return self.stored.view(-1)[start : start + len(like)].to(self.dtype).to(like.dtype).view(torch.uint8)

    def holds(self, start: int, values: Tensor) -> bool:
        return torch.equal(self.read(start, values), values.view(torch.uint8))


class BaseMatcher:
    """Compares the tensors of a model with those in ``paths``, one piece at a time and in any order."""

    def __init__(self, paths: list[Path]) -> None:
        self._by_shape: dict[Shape, list[_Source]] = defaultdict(list)
        self._shapes: dict[str, Shape] = {}
        # A block is a part of a model's tensor that may be stored as one tensor in the files. It is identified by the
        # tensor's name, the block's shape and its offset, and maps to the stored tensors that have matched it so far.
        self._blocks: dict[tuple[str, Shape, int], list[_Source]] = {}
        self._indexes: dict[tuple[Shape, int, int, torch.dtype], dict[bytes, list[_Source]]] = {}
        for path in paths:
            try:
                tensors = map_tensors(path)
            except (OSError, MemoryError, RuntimeError, SafetensorError) as error:
                logger.info("%s cannot be read: %s", path, error)
                continue
            for key, stored in tensors.items():
                rounded = [torch.bfloat16, torch.float16] if stored.is_floating_point() else []
                for dtype in dict.fromkeys([stored.dtype, *rounded]):
                    self._by_shape[tuple(stored.shape)].append(_Source(path, key, stored, dtype))

    def compare(self, name: str, shape: Shape, values: Tensor, start: int = 0) -> None:
        """Compare the values that begin at the index ``start`` of a flattened tensor."""
        if not values.numel():
            return
        self._shapes[name] = shape
        for block_shape in self._block_shapes(shape):
            self._compare_blocks(name, block_shape, values.reshape(-1), start)

    def matches(self) -> tuple[BaseTensor, ...]:
        """Describe the values that the files hold. All pieces of their tensors must have been compared."""
        found = []
        for name, shape in self._shapes.items():
            start = 0
            for path, key, stored, dtype in self._longest_match(name):
                digest = hash_tensor(stored.to(dtype), tuple(stored.shape)).hex()
                dtype_name = str(dtype).removeprefix("torch.")
                num_values = min(stored.numel(), math.prod(shape) - start)
                found.append(BaseTensor(name, str(path), key, dtype_name, num_values, digest, start))
                start += num_values
        return tuple(found)

    def _block_shapes(self, shape: Shape) -> list[Shape]:
        """Return the stored shapes of which a tensor may consist: its own, and then matrices of the same width."""
        matrices = [other for other in self._by_shape if len(other) == 2 and other != shape and all(other)]
        return [shape, *(other for other in matrices if len(shape) >= 2 and other[-1] == shape[-1])]

    def _compare_blocks(self, name: str, block_shape: Shape, values: Tensor, start: int) -> None:
        size = math.prod(block_shape)
        for block_start in range(start - start % size, start + len(values), size):
            block = name, block_shape, block_start
            offset = max(start - block_start, 0)
            part = values[block_start + offset - start : block_start + size - start]
            sources = self._blocks[block] if block in self._blocks else self._similar(block_shape, offset, part)
            equal = (source for source in sources if source.holds(offset, part))
            # One source is enough, unless another piece of the block may still rule it out.
            self._blocks[block] = list(itertools.islice(equal, 1 if len(part) == size else None))
            if not self._blocks[block]:
                return

    def _similar(self, shape: Shape, offset: int, values: Tensor) -> list[_Source]:
        """Look up the sources with the same first values. Trying each would be quadratic in the number of experts."""
        first = values[:_NUM_FIRST_VALUES]
        key = shape, offset, len(first), first.dtype
        index = self._indexes.get(key)
        if index is None:
            index = {}
            for source in self._by_shape.get(shape, ()):
                index.setdefault(source.read(offset, first).numpy().tobytes(), []).append(source)
            # Other offsets occur only where a fragment divides a tensor, and rarely twice.
            if offset == 0:
                self._indexes[key] = index
        return index.get(first.view(torch.uint8).numpy().tobytes(), [])

    def _longest_match(self, name: str) -> list[_Source]:
        """Return the sequence of sources that covers the most leading values of a tensor."""
        shape = self._shapes[name]
        by_length: dict[int, list[_Source]] = {}
        for block_shape in self._block_shapes(shape):
            size = math.prod(block_shape)
            sequence: list[_Source] = []
            while sources := self._blocks.get((name, block_shape, len(sequence) * size)):
                sequence.append(sources[0])
            by_length.setdefault(min(len(sequence) * size, math.prod(shape)), sequence)
        return by_length[max(by_length)]
