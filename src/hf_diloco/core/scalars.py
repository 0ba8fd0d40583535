"""Converts the NumPy and tensor scalars of a script to the Python values that messages and checkpoints can hold."""

from typing import Any, cast


def plain[Value](value: Value) -> Value:
    """Replace each NumPy or tensor scalar by its Python value, also inside tuples, lists and dicts.

    This waits for the device of a tensor, so it must not receive one from an accelerator at every step.
    """
    return cast(Value, _convert(value))


def _convert(value: Any) -> Any:
    if isinstance(value, tuple):
        return getattr(value, "_make", tuple)(map(_convert, value))  # A named tuple keeps its type.
    if isinstance(value, list):
        return list(map(_convert, value))
    if isinstance(value, dict):
        return {key: _convert(item) for key, item in value.items()}
    return value.item() if getattr(value, "shape", None) == () else value
