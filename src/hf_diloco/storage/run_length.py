"""The length of a run."""

from __future__ import annotations

from typing import NamedTuple

from hf_diloco.protocol.length import Unit

__all__ = ["RunLength", "Unit"]


class RunLength(NamedTuple):
    """How much a run trains. The amount can change when the run resumes, but the unit cannot."""

    unit: Unit
    amount: float

    def __str__(self) -> str:
        name = self.unit.given.name.lower()
        return f"{self.amount:,.15g} {name.removesuffix('s') if self.amount == 1 else name}"
