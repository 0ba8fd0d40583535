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
    """Whether a calling file creates a ``DiLoCoCallback`` or a ``DiLoCo`` below the line that it is executing."""
    return any(name in _INTEGRATIONS and line > current for path, current in _callers() for name, line in _calls(path))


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
    return {name for path in paths for name, _ in _calls(path)}


@functools.cache
def _calls(path: str) -> list[tuple[str, int]]:
    """Name and line of each call in a source file."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python reported them when it compiled the file
            tree = ast.parse(Path(path).read_bytes())
    except (OSError, SyntaxError, ValueError):
        return []
    functions = [node.func for node in ast.walk(tree) if isinstance(node, ast.Call)]
    return [(getattr(function, "id", getattr(function, "attr", "")), function.lineno) for function in functions]
