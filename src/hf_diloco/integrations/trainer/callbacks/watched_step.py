"""A step count that notes the numbers with which a callback compares it."""

from collections.abc import Callable
from dataclasses import dataclass, field
from numbers import Real
from typing import Any

import torch
import yaml
from torch.utils._pytree import tree_any, tree_map_only


@dataclass
class Comparisons:
    """What a callback has asked about the count. A step is named by the count at which it begins.

    Attributes:
        equal: The steps that it has tested for equality.
        below: The steps before which it behaves differently, as in ``if step < 10: return``.
        is_incomplete: Whether it may have made further comparisons, with a plain integer or through a lookup.
    """

    equal: set[int] = field(default_factory=set)
    below: set[int] = field(default_factory=set)
    is_incomplete: bool = False


class WatchedStep(int):
    """Gives the same results as an ``int``. Its copies and its stored form are plain integers."""

    _step: int
    _comparisons: Comparisons

    def __new__(cls, value: int, step: int = 0, comparisons: Comparisons | None = None) -> WatchedStep:
        """Wrap a ``value`` that a callback sees during the step that begins at the count ``step``."""
        self = super().__new__(cls, value)
        self._step = step
        self._comparisons = comparisons or Comparisons()
        return self

    def __eq__(self, other: object) -> bool:
        self._note(self._comparisons.equal, other)
        return super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        self._note(self._comparisons.equal, other)
        return super().__ne__(other)

    def __lt__(self, other: int) -> bool:
        self._note(self._comparisons.below, other)
        return super().__lt__(other)

    def __add__(self, other: int) -> int:
        return self._derived(super().__add__(other))

    __radd__ = __add__

    def __sub__(self, other: int) -> int:
        return self._derived(super().__sub__(other))

    def __int__(self) -> int:
        self._comparisons.is_incomplete = True
        return self.real

    def __hash__(self) -> int:
        return hash(int(self))

    def __reduce__(self) -> tuple[Any, ...]:
        return int, (self.real,)

    def _derived(self, value: int) -> int:
        # A callback may have passed the count to a compiled model.
        if value is NotImplemented or torch.compiler.is_compiling():
            return value
        return WatchedStep(value, self._step, self._comparisons)

    def _note(self, steps: set[int], other: object) -> None:
        if not torch.compiler.is_compiling() and isinstance(other, Real) and float(other).is_integer():
            steps.add(self._step + round(float(other)) - self.real)


def save_plain_steps(save: Callable[..., None], obj: Any, *args: Any, **kwargs: Any) -> None:
    """Override ``torch.save``, because ``torch.load`` outside a learner refuses the pickle of any subclass of int."""
    if tree_any(lambda value: isinstance(value, WatchedStep), obj):
        obj = tree_map_only(WatchedStep, lambda step: step.real, obj)
    save(obj, *args, **kwargs)


# A callback may store the count. These two formats accept only the types that they know.
torch.serialization.add_safe_globals([int])
_C_DUMPERS = (yaml.CDumper, yaml.CSafeDumper) if yaml.__with_libyaml__ else ()
for _dumper in (yaml.Dumper, yaml.SafeDumper, *_C_DUMPERS):
    yaml.add_representer(WatchedStep, yaml.SafeDumper.represent_int, _dumper)
