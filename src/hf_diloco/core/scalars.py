"""Converts the NumPy and tensor scalars of a script to the Python values that messages and checkpoints can hold."""

from __future__ import annotations

from typing import Any, TypeVar, cast

_Value = TypeVar("_Value")


def plain(value: _Value) -> _Value:
    """Replace each NumPy or tensor scalar by its Python value, also inside tuples, lists and dicts.

    This waits for the device of a tensor, so it must not receive one from an accelerator at every step.
    """
    return cast(_Value, _convert(value))


def _convert(value: Any) -> Any:
    if isinstance(value, tuple):
        return getattr(value, "_make", tuple)(map(_convert, value))  # A named tuple keeps its type.
    if isinstance(value, list):
        return list(map(_convert, value))
    if isinstance(value, dict):
        return {key: _convert(item) for key, item in value.items()}
    return value.item() if getattr(value, "shape", None) == () else value
