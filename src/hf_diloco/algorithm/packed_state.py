"""Stores a nested optimizer state as named tensors, so that checkpoints need no pickle."""

import json
from collections import deque
from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

_STRUCTURE = "optimizer.json"


def pack(state: Any) -> dict[str, Tensor]:
    """Return copies of the tensors in ``state``, and one more that holds everything else as JSON.

    Raises:
        TypeError: ``state`` holds something other than tensors, numbers, strings, ``None`` and containers of them.
    """
    tensors: dict[str, Tensor] = {}

    def describe(value: Any) -> Any:
        if isinstance(value, Tensor):
            name = f"optimizer.{len(tensors)}"
            # safetensors refuses tensors that share memory, with each other or with the parameters.
            tensors[name] = value.detach().clone(memory_format=torch.contiguous_format)
            return {"tensor": name}
        if isinstance(value, Mapping):
            return {"dict": [[describe(key), describe(item)] for key, item in value.items()]}
        if isinstance(value, tuple):
            return {"tuple": describe(list(value))}
        if isinstance(value, deque):
            return {"deque": describe(list(value)), "maxlen": value.maxlen}
        if isinstance(value, list):
            return [describe(item) for item in value]
        if value is None or isinstance(value, int | float | str):
            return value
        raise TypeError(f"its state holds a {type(value).__name__}, but only tensors, numbers and text can be saved")

    text = json.dumps(describe(state))
    return {**tensors, _STRUCTURE: torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)}


def unpack(tensors: Mapping[str, Tensor]) -> Any:
    """Return a copy of the state that :func:`pack` stored."""

    def build(described: dict[str, Any]) -> Any:
        if "tensor" in described:
            return tensors[described["tensor"]].clone()
        if "deque" in described:
            return deque(described["deque"], described["maxlen"])
        return tuple(described["tuple"]) if "tuple" in described else dict(described["dict"])

    return json.loads(tensors[_STRUCTURE].numpy().tobytes(), object_hook=build)
