"""Inspects the bytecode of the running script to predict whether it will join the run later.

For example, a script may train a teacher model or calibrate a quantizer before it creates its ``DiLoCoCallback``. That
training should run locally without an error. Only code reachable from the current call stack is inspected, and names
are resolved to objects, so unused functions, skipped branches and unrelated classes with the same name are ignored.
"""

from __future__ import annotations

import dis
import sys
import traceback
from collections.abc import Iterator, Mapping
from types import CodeType, FunctionType, ModuleType
from typing import Any

_INTEGRATIONS = ("DiLoCo", "DiLoCoCallback")
_LIBRARIES = {"hf_diloco", "torch", "accelerate", "transformers", "runpy", "pytest", "_pytest", "pluggy"}
_JUMPS = {*dis.hasjrel, *dis.hasjabs}
_NO_NEXT = ("RETURN_", "RAISE_", "RERAISE", "JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_ABSOLUTE")
_VARIABLES = ("LOAD_GLOBAL", "LOAD_NAME", "LOAD_DEREF")


def joins_later() -> bool:
    """Return whether the rest of the program may create a ``DiLoCoCallback`` or a ``DiLoCo``."""
    return any(_derives(one, "hf_diloco", _INTEGRATIONS) or one is _LATER_IMPORT for one in _objects_ahead())


def trains_later() -> bool:
    """Return whether the rest of the program may call ``Trainer.train``."""
    ahead = list(_objects_ahead())
    has_trainer = any(_derives(one, "transformers", ("Trainer",)) for one in ahead)
    return has_trainer and any(one is _TRAIN_METHOD for one in ahead)


_LATER_IMPORT = object()  # stands for an integration that is not imported yet
_TRAIN_METHOD = object()


def _derives(value: object, package: str, names: tuple[str, ...]) -> bool:
    kind = value if issubclass(type(value), type) else type(value)
    return any(base.__name__ in names and _package(base.__module__) == package for base in kind.__mro__)  # type: ignore[attr-defined]


def _package(module_name: object) -> str:
    return str(module_name).partition(".")[0]


def _is_program(names: Mapping[str, Any]) -> bool:
    """Return whether a module's globals belong to the user's program rather than to a library."""
    package = _package(names.get("__package__") or names.get("__name__"))
    return package not in _LIBRARIES and package not in sys.stdlib_module_names


def _objects_ahead() -> Iterator[object]:
    """Yield the objects referenced by the remaining code of each calling frame, and by the functions it may call."""
    pending: list[tuple[CodeType, int, Mapping[str, Any]]] = [
        (frame.f_code, frame.f_lasti, frame.f_globals)
        for frame, _ in traceback.walk_stack(sys._getframe())
        if _is_program(frame.f_globals)
    ]
    seen = {code for code, _, _ in pending}
    while pending:
        code, offset, names = pending.pop()
        for value in _objects_in(code, offset, names):
            yield value
            for inner, scope in _code_of(value, names):
                if inner not in seen:
                    seen.add(inner)
                    pending.append((inner, 0, scope))


def _code_of(value: Any, names: Mapping[str, Any]) -> Iterator[tuple[CodeType, Mapping[str, Any]]]:
    """Yield the code objects and globals of a user-defined function or class. Installed packages are skipped."""
    if type(value) is CodeType:
        yield value, names
    for member in vars(value).values() if issubclass(type(value), type) else [value]:
        while type(member) is FunctionType:
            if _is_program(member.__globals__) and "-packages" not in member.__code__.co_filename:
                yield member.__code__, member.__globals__
            member = vars(member).get("__wrapped__")


def _objects_in(code: CodeType, offset: int, names: Mapping[str, Any]) -> Iterator[object]:
    value: Any = None
    imported = ""
    for instruction in _reachable(code, offset):
        operation, name = instruction.opname, instruction.argval
        if operation in ("LOAD_ATTR", "LOAD_METHOD"):
            is_module = issubclass(type(value), ModuleType)
            if is_module and value.__name__ == "hf_diloco" and name in _INTEGRATIONS:
                value = _LATER_IMPORT
            else:
                value = _TRAIN_METHOD if name == "train" else vars(value).get(name) if is_module else None
        elif operation == "IMPORT_NAME":
            imported = _package(name)
        elif operation == "IMPORT_FROM":
            value = _LATER_IMPORT if imported == "hf_diloco" and name in _INTEGRATIONS else None
        else:
            value = names.get(name) if operation in _VARIABLES else name if operation == "LOAD_CONST" else None
        yield value


def _reachable(code: CodeType, offset: int) -> list[dis.Instruction]:
    """Return the bytecode instructions reachable from ``offset``, ignoring exception handlers."""
    instructions = list(dis.get_instructions(code))
    index_of = {instruction.offset: index for index, instruction in enumerate(instructions)}
    pending = [max(index for start, index in index_of.items() if start <= max(offset, 0))]
    found: set[int] = set()
    while pending:
        index = pending.pop()
        if index not in found and index < len(instructions):
            found.add(index)
            instruction = instructions[index]
            if instruction.opcode in _JUMPS:
                pending.append(index_of[instruction.argval])
            if instruction.opname == "RETURN_GENERATOR" or not instruction.opname.startswith(_NO_NEXT):
                pending.append(index + 1)
    return [instructions[index] for index in sorted(found)]
