"""Copies and compares the batches, arguments and outputs of a model, in whichever objects they hold their tensors."""

import copy
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from numbers import Number
from typing import Any

import torch
from torch import Tensor, nn

_MAX_DEPTH = 6


def map_tensors(function: Callable[[Tensor], Tensor], value: Any, depth: int = _MAX_DEPTH) -> Any:
    """Return a copy of the containers in ``value``, with a function applied to each tensor."""
    if isinstance(value, Tensor):
        return function(value)
    if not depth:
        return value
    if isinstance(value, list | tuple):
        items = [map_tensors(function, item, depth - 1) for item in value]
        return value._make(items) if hasattr(value, "_make") else type(value)(items)
    if isinstance(value, MutableMapping):
        result = copy.copy(value)
        for key, item in value.items():
            result[key] = map_tensors(function, item, depth - 1)
        return result
    if _has_attributes(value) and any(isinstance(leaf, Tensor) for leaf in _leaves(value, depth)):
        result = copy.copy(value)
        vars(result).update(map_tensors(function, vars(value), depth))
        return result
    return value


def cloned(value: Any) -> Any:
    """Return a copy that has no gradient, and that the script may change in place."""
    return map_tensors(lambda tensor: tensor.detach().clone(), value)


def tensors_of(value: Any) -> list[Tensor]:
    """Return all tensors in a value."""
    return [leaf for leaf in _leaves(value, _MAX_DEPTH) if isinstance(leaf, Tensor)]


def are_equal(first: Any, second: Any) -> bool:
    """Return whether two values have the same tensors, numbers and strings. This waits for their device."""
    first_leaves, second_leaves = list(_leaves(first, _MAX_DEPTH)), list(_leaves(second, _MAX_DEPTH))
    if len(first_leaves) != len(second_leaves):
        return False
    return all(map(_is_same_leaf, first_leaves, second_leaves, strict=True))


def _is_same_leaf(first: Any, second: Any) -> bool:
    if isinstance(first, Tensor) and isinstance(second, Tensor):
        is_dense = first.layout is second.layout is torch.strided
        return is_dense and first.device == second.device and torch.equal(first, second)
    if isinstance(first, Number | str) and isinstance(second, Number | str):
        return bool(first == second)
    return first is second


def _leaves(value: Any, depth: int) -> Iterator[Any]:
    if depth and isinstance(value, list | tuple):
        children = value
    elif depth and isinstance(value, Mapping):
        children = [part for item in value.items() for part in item]
    elif depth and _has_attributes(value):
        children = list(vars(value).values())
    else:
        yield value
        return
    for child in children:
        yield from _leaves(child, depth - 1)


def _has_attributes(value: Any) -> bool:
    """Return whether an object is a record, such as a dataclass, a cache or a distribution."""
    return hasattr(value, "__dict__") and not (callable(value) or isinstance(value, Tensor | nn.Module))
