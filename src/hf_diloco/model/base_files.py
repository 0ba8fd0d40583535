"""Finds the tensors of a model in the safetensors files that it was loaded from.

Tensors are matched by their values, because libraries rename them while loading, and scripts may change them.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import torch
from huggingface_hub import constants
from safetensors import SafetensorError, safe_open
from torch import Tensor, nn

from hf_diloco.model.digests import hash_tensor
from hf_diloco.protocol.messages import BaseTensor

logger = logging.getLogger(__name__)

_NUM_FIRST_VALUES = 64  # compared before the rest is read


def base_name(model: nn.Module) -> str:
    """Return the Hub id or the directory that a model's configuration came from, or an empty string."""
    names = (getattr(getattr(module, "config", None), "name_or_path", "") for module in model.modules())
    return str(next(filter(None, names), ""))


def base_files(name: str, pattern: str = "*.safetensors") -> list[Path]:
    """Return the weight files in a directory, or in the cached revisions of a Hub model."""
    if not name:
        return []
    snapshots = Path(constants.HF_HUB_CACHE, f"models--{name.replace('/', '--')}", "snapshots")
    try:
        paths = Path(name).glob(pattern) if Path(name).is_dir() else snapshots.glob(f"*/{pattern}")
        return sorted(path.absolute() for path in paths)
    except OSError:
        return []


def map_tensors(path: Path) -> dict[str, Tensor]:
    """Map the tensors of a safetensors file into memory, without reading them."""
    with safe_open(path, "pt") as file:
        return {key: file.get_tensor(key) for key in file.keys()}  # noqa: SIM118


class _Source(NamedTuple):
    path: Path
    key: str
    stored: Tensor
    dtype: torch.dtype  # that it was loaded in

    def holds(self, start: int, values: Tensor) -> bool:
        loaded = self.stored.view(-1)[start : start + len(values)].to(self.dtype).to(values.dtype)
        return torch.equal(loaded.view(torch.uint8), values.view(torch.uint8))


class BaseMatcher:
    """Compares the tensors of a model with those in ``paths``, one piece at a time."""

    def __init__(self, paths: list[Path]) -> None:
        self._by_shape: dict[tuple[int, ...], list[_Source]] = defaultdict(list)
        self._matches: dict[str, list[_Source]] = {}  # by name, the sources that equal all pieces so far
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

    def compare(self, name: str, shape: tuple[int, ...], values: Tensor, start: int = 0) -> None:
        """Compare the values that begin at the index ``start`` of a flattened tensor."""
        values = values.reshape(-1)
        sources = self._matches.get(name, self._by_shape[shape]) if len(values) else []
        similar = [source for source in sources if source.holds(start, values[:_NUM_FIRST_VALUES])]
        self._matches[name] = [source for source in similar if source.holds(start, values)]

    def matches(self) -> tuple[BaseTensor, ...]:
        """Describe the tensors that the files hold. All their pieces must have been compared."""
        found = []
        for name, sources in self._matches.items():
            for path, key, stored, dtype in sources[:1]:
                digest = hash_tensor(stored.to(dtype), tuple(stored.shape)).hex()
                dtype_name = str(dtype).removeprefix("torch.")
                found.append(BaseTensor(name, str(path), key, dtype_name, stored.numel(), digest))
        return tuple(found)
