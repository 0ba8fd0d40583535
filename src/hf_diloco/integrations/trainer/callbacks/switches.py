"""Finds what a callback has switched on in a replayed step, and switches it off again if its end was skipped too.

The callback's own code for that end does not run, because it would overwrite the results of the original step. Its
source shows which attributes it would have assigned, and whether it would have stopped a profiler.
"""

import ast
import inspect
from collections.abc import Iterator
from types import FunctionType
from typing import Any, cast

import torch
from transformers import TrainerCallback

from hf_diloco.integrations.shared.setup.sources import name_of, tree_of
from hf_diloco.libraries import private_names

_PROFILERS = (torch.profiler.profile, torch.autograd.profiler.profile)


class Switches:
    """The attributes of a callback, and the state of PyTorch's profiler, from before an event."""

    def __init__(self, callback: TrainerCallback) -> None:
        self._callback = callback
        self._attributes = attributes_of(callback)
        self._before = dict(self._attributes)
        self._was_profiling = _is_profiling()
        self._names: list[str] = []
        self._has_started_profiler = False

    def find(self) -> bool:
        """Return whether the event has started the profiler, or given a value to an attribute that had none."""
        self._names = [name for name, value in self._attributes.items() if _is_on(value)]
        self._names = [name for name in self._names if not _is_on(self._before.get(name))]
        self._has_started_profiler = _is_profiling() and not self._was_profiling
        return bool(self._names) or self._has_started_profiler

    def switch_off(self) -> bool:
        """Stop the profiler and reset the flags, if ``on_step_end`` can do so. Return whether anything has changed.

        Other values stay, because a hook of the callback may use them.
        """
        nodes = list(_code_of(self._callback, "on_step_end", seen=set()))
        called = {name_of(node) for node in nodes if isinstance(node, ast.Call)}
        assigned = {node.attr for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)}
        has_changed = False
        if self._has_started_profiler and _is_profiling() and called & {"stop", "__exit__"}:
            self._stop_profiler()
            has_changed = True
        for name in assigned.intersection(self._names):
            value = self._attributes.get(name)
            if value is True or isinstance(value, _PROFILERS):
                self._attributes[name] = False if value is True else None
                has_changed = True
        return has_changed

    def _stop_profiler(self) -> None:
        profilers: list[Any] = [value for value in self._attributes.values() if isinstance(value, _PROFILERS)]
        if len(profilers) == 1:  # The callback can then still read its results.
            profilers[0].on_trace_ready = None  # It would overwrite the original trace.
            profilers[0].__exit__(None, None, None)
        else:
            with private_names():
                torch.autograd._disable_profiler()  # type: ignore[attr-defined]
                torch.autograd.profiler._run_on_profiler_stop()  # type: ignore[no-untyped-call]


def _code_of(callback: TrainerCallback, method_name: str, seen: set[str]) -> Iterator[ast.AST]:
    """Yield the code of a method and of those that it calls, except for what depends on a bound, as in ``>=``."""
    method = inspect.getattr_static(callback, method_name, None)
    if method_name in seen or not isinstance(method, FunctionType):
        return
    seen.add(method_name)
    nodes = [tree_of(method)]
    while nodes:
        node = nodes.pop()
        yield node
        nodes += node.orelse if isinstance(node, ast.If) and _is_bound(node.test) else ast.iter_child_nodes(node)
        if isinstance(node, ast.Call):
            yield from _code_of(callback, name_of(node), seen)


def _is_bound(test: ast.expr) -> bool:
    kinds = {type(node) for node in ast.walk(test)}
    return ast.Eq not in kinds and not kinds.isdisjoint({ast.Gt, ast.GtE})


def attributes_of(callback: TrainerCallback) -> dict[str, Any]:
    """Return the dictionary of a callback, or an empty one if it has only slots."""
    try:
        return cast(dict[str, Any], object.__getattribute__(callback, "__dict__"))
    except AttributeError:
        return {}


def _is_on(value: object) -> bool:
    return value is not None and value is not False


def _is_profiling() -> bool:
    return bool(torch._C._autograd._profiler_enabled())
