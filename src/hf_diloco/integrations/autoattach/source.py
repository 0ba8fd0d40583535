"""Reads the running program's source to predict whether it will join the run later.

A script may train a teacher or calibrate a quantizer before its main training starts. That stage must be neither
attached nor rejected.
"""

from __future__ import annotations

import ast
import functools
import sys
import traceback
import warnings
from collections.abc import Iterator
from pathlib import Path

_INTEGRATIONS = {"DiLoCo", "DiLoCoCallback"}
_LIBRARIES = {"hf_diloco", "torch", "accelerate", "transformers", "runpy"}


def uses_hf_diloco() -> bool:
    """Whether the program creates a ``DiLoCoCallback`` or a ``DiLoCo`` anywhere."""
    return not _INTEGRATIONS.isdisjoint(_called_names())


def uses_trainer() -> bool:
    """Whether the program creates a Transformers Trainer anywhere."""
    return "transformers" in sys.modules and any(name.endswith("Trainer") for name in _called_names())


def joins_later() -> bool:
    """Whether a calling file can still reach a ``DiLoCoCallback`` or a ``DiLoCo`` below its current line."""
    return any(
        _name(call) in _INTEGRATIONS and call.lineno > line
        for path, line in _callers()
        for call in _calls(_parse(path), line)
    )


def _callers() -> list[tuple[str, int]]:
    """File and current line of the program's frames on the stack."""
    return [
        (frame.f_code.co_filename, line)
        for frame, line in traceback.walk_stack(sys._getframe())
        if _is_program(frame.f_globals.get("__package__") or frame.f_globals.get("__name__", ""))
    ]


def _is_program(module_name: str) -> bool:
    return module_name.partition(".")[0] not in _LIBRARIES


def _called_names() -> set[str]:
    """Names that are called in the files on the stack, and in imported modules next to the script."""
    paths = {path for path, _ in _callers()}
    for name, module in list(sys.modules.items()):
        path = getattr(module, "__dict__", {}).get("__file__")
        if isinstance(path, str) and path.startswith(sys.path[0]) and "/lib/python" not in path and _is_program(name):
            paths.add(path)
    return {_name(call) for path in paths for call in _calls(_parse(path))}


@functools.cache
def _parse(path: str) -> ast.Module:
    """Syntax tree of a source file, which is empty if the source is unavailable."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python reported them when it compiled the file
            return ast.parse(Path(path).read_bytes())
    except (OSError, SyntaxError, ValueError):
        return ast.parse("")


def _calls(tree: ast.AST, current_line: int = 0) -> Iterator[ast.Call]:
    """The calls in a tree, except those in an ``else`` whose ``if`` branch holds the current line."""
    pending = [tree]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.Call):
            yield node
        if isinstance(node, ast.If) and node.body[0].lineno <= current_line <= (node.body[-1].end_lineno or 0):
            pending += node.body
        else:
            pending += ast.iter_child_nodes(node)


def _name(call: ast.Call) -> str:
    return getattr(call.func, "id", getattr(call.func, "attr", ""))
