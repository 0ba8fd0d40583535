"""Lets an adapter's run from before release 0.15 continue, which stores no running statistics of its base model."""

from __future__ import annotations

from collections.abc import Container, Mapping
from typing import TypeVar

_Value = TypeVar("_Value")
_STATISTICS = (".running_mean", ".running_var", ".num_batches_tracked")


def without_unstored_statistics(values: Mapping[str, _Value], stored: Container[str]) -> dict[str, _Value]:
    """Leave out the running statistics that a learner sends, but that the run has no place for."""
    return {name: value for name, value in values.items() if name in stored or not name.endswith(_STATISTICS)}
