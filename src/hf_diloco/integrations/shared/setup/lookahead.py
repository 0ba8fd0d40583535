"""Predicts from the script's source whether a later training stage joins the run.

For example, a script may train a teacher model or calibrate a quantizer before it creates its ``DiLoCoCallback``. That
training should run locally. Only the statements after the current one are read, together with the script's own
functions and classes that they name. ``--attach`` overrides the prediction.
"""

import ast
import functools
import inspect
import linecache
import os
import sys
import traceback
from collections.abc import Iterator
from types import FunctionType, ModuleType
from typing import Any

from hf_diloco.integrations.shared.setup.sources import name_of, parse

_INTEGRATIONS = ("DiLoCo", "DiLoCoCallback")
_LIBRARIES = {"hf_diloco", "torch", "accelerate", "transformers", "diffusers", "peft", "datasets"}
_RUNNERS = {"pytest", "_pytest", "pluggy"}

_Names = dict[str, Any]  # the globals of a module


def chosen_stage() -> str | None:
    """Return ``"loop"`` or ``"trainer"`` if ``--attach`` chooses the training that joins the run."""
    return os.environ.get("HF_DILOCO_ATTACH") or None


def joins_later() -> bool:
    """Return whether the rest of the program may create a ``DiLoCoCallback`` or a ``DiLoCo``."""
    for node, names in _nodes_ahead():
        value = _value_of(node, names)
        kinds = value.__mro__ if issubclass(type(value), type) else type(value).__mro__
        if any(kind.__name__ in _INTEGRATIONS and kind.__module__.startswith("hf_diloco.") for kind in kinds):
            return True
        if value is None and not isinstance(node, ast.Call) and name_of(node) in _INTEGRATIONS:  # not imported yet
            return True
    return False


def trains_later() -> bool:
    """Return whether the rest of the program may call ``train()`` on an object that is named or built as a trainer."""
    nodes = [node for node, _ in _nodes_ahead()]
    built = (node for node in nodes if isinstance(node, ast.Assign) and "trainer" in name_of(node.value).lower())
    trainers = {name_of(target) for node in built for target in node.targets}
    receivers = (name_of(node.value) for node in nodes if isinstance(node, ast.Attribute) and node.attr == "train")
    return any(name in trainers or "trainer" in name.lower() for name in receivers)


def _callers() -> Iterator[tuple[str, int, _Names]]:
    for frame, line in traceback.walk_stack(sys._getframe()):
        if _is_program(frame.f_globals):
            yield frame.f_code.co_filename, line, frame.f_globals


def _is_program(names: _Names) -> bool:
    """Return whether a module's globals belong to the user's program rather than to a library."""
    package = str(names.get("__package__") or names.get("__name__")).partition(".")[0]
    return package not in _LIBRARIES | _RUNNERS and package not in sys.stdlib_module_names


def _nodes_ahead() -> Iterator[tuple[ast.AST, _Names]]:
    """Yield the syntax that may run after the current call, each node with the globals of its module."""
    pending = [(one, names) for path, line, names in _callers() for one in _statements_after(_parse(path), line)]
    followed: set[FunctionType] = set()
    while pending:
        statement, names = pending.pop()
        for node in ast.walk(statement):
            yield node, names
            for function in set(_own_functions(_value_of(node, names))) - followed:
                followed.add(function)
                pending += [(one, function.__globals__) for one in _body_of(function)]


def _statements_after(tree: ast.AST, line: int) -> list[ast.stmt]:
    """Return the statements of the enclosing function that may run after the one at ``line``."""
    found: list[ast.stmt] = []
    for node in ast.walk(tree):  # from the outermost block to the innermost
        for block in (value for _, value in ast.iter_fields(node) if isinstance(value, list)):
            for index, one in enumerate(block):
                if not isinstance(one, ast.stmt) or not one.lineno <= line <= (one.end_lineno or 0):
                    continue
                if isinstance(node, ast.FunctionDef) or isinstance(block[-1], ast.Return | ast.Raise):
                    found = []
                elif isinstance(node, ast.For | ast.While):
                    found += block[:index]  # in the next iteration
                found += block[index + 1 :]
    return found


def _own_functions(value: Any) -> Iterator[FunctionType]:
    """Yield a function or the methods of a class, unless they belong to an installed package."""
    for member in vars(value).values() if issubclass(type(value), type) else [value]:
        function = inspect.unwrap(member) if type(member) is FunctionType else None
        is_own = type(function) is FunctionType and _is_program(function.__globals__)
        if function and is_own and "-packages" not in function.__code__.co_filename:
            yield function


def _body_of(function: FunctionType) -> list[ast.stmt]:
    return [node for node in _definitions(function.__code__.co_filename) if node.name == function.__name__]


@functools.cache
def _definitions(path: str) -> list[ast.FunctionDef]:
    return [node for node in ast.walk(_parse(path)) if isinstance(node, ast.FunctionDef)]


@functools.cache
def _parse(path: str) -> ast.AST:
    return parse("".join(linecache.getlines(path)))


def _value_of(node: ast.AST, names: _Names) -> Any:
    """Return the object that a global name or a module's attribute refers to now, or None."""
    if isinstance(node, ast.Attribute) and issubclass(type(module := _value_of(node.value, names)), ModuleType):
        return vars(module).get(node.attr)
    return names.get(node.id) if isinstance(node, ast.Name) else None
