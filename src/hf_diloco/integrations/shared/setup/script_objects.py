"""Finds objects that a script has created, but has not passed to the function or the callback that needs them."""

import gc
import sys
import traceback
from collections.abc import Iterable, Iterator, Mapping
from types import FrameType
from typing import Any, NamedTuple


class Scope(NamedTuple):
    """The variables that a call on the stack can see."""

    local: Mapping[str, Any]
    module: Mapping[str, Any]


def scopes(start: FrameType | None = None) -> Iterator[Scope]:
    """Yield the variables of each call, from ``start`` or else the caller to the outermost."""
    for frame, _ in traceback.walk_stack(start or sys._getframe(1)):
        yield Scope(frame.f_locals, frame.f_globals)


def all_instances(kind: type) -> list[Any]:
    """Return the objects of a type in this process, including those that no variable on the stack names."""
    return instances(gc.get_objects(), kind)


def instances(values: Iterable[Any], kind: type) -> list[Any]:
    """Return the distinct values of a type. Unlike ``isinstance``, this does not evaluate lazy proxy objects."""
    return list({id(value): value for value in values if kind in type(value).__mro__}.values())
