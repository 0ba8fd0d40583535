"""JSON serialization of messages. Every field is validated, because any client with the auth token can send them."""

import dataclasses
import math
from typing import Any

import msgspec

from hf_diloco.core.scalars import plain
from hf_diloco.errors import MessageError
from hf_diloco.protocol.messages import Message, Stamped
from hf_diloco.protocol.messages.base import SUBCLASSES

KINDS = {kind.__name__: kind for kind in SUBCLASSES if kind is not Stamped}
_FIELDS = {name: {field.name for field in dataclasses.fields(kind)} for name, kind in KINDS.items()}


def to_wire(message: Message) -> dict[str, Any]:
    """Return the message as a JSON-compatible dict, with its class name under ``kind``."""
    fields = {field.name: plain(getattr(message, field.name)) for field in dataclasses.fields(message)}
    return {"kind": type(message).__name__, **fields}


def from_wire(values: Any) -> Message:
    """Validate a dict from :func:`to_wire` and return its message.

    Raises:
        MessageError: The kind is unknown, or a field is missing, unknown, of the wrong type or out of range.
    """
    kind = str(values.get("kind")) if isinstance(values, dict) else type(values).__name__
    if not isinstance(values, dict) or kind not in KINDS:
        raise MessageError(f"Unknown message {kind[:40]!r}. Install the same version of hf-diloco on both sides.")
    if unknown := values.keys() - _FIELDS[kind] - {"kind"}:
        raise MessageError(f"{kind} has no field {sorted(unknown)[0]!r}")
    try:
        message = msgspec.convert(values, KINDS[kind])
    except (msgspec.ValidationError, OverflowError) as error:
        raise MessageError(f"Invalid {kind} message: {error}") from None
    for name, value in values.items():
        if not _is_in_range(value):
            raise MessageError(f"Invalid {kind} message: {name} is out of range: {str(value)[:40]}")
    return message


def _is_in_range(value: object) -> bool:
    """Return whether all floats are finite and all integers are small enough to add in 64 bits."""
    if isinstance(value, list | tuple):
        return all(map(_is_in_range, value))
    if isinstance(value, float):
        return math.isfinite(value)
    return not isinstance(value, int) or abs(value) < 2**62
