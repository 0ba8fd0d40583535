"""Recognizes a script that refuses an ``output_dir`` which is not empty, as the examples of Transformers 4 do."""

from __future__ import annotations

import ast
import inspect
import sys
import warnings
from types import ModuleType

_LISTINGS = {"listdir", "scandir", "iterdir"}


def requires_empty_directory() -> bool:
    """Return whether the script, or a module that looks for its checkpoint, raises depending on a directory's list."""
    modules = [module for name, module in list(sys.modules.items()) if _may_look_for_checkpoint(name, module)]
    return any(map(_has_check, modules))


def _may_look_for_checkpoint(name: str, module: ModuleType) -> bool:
    if name.partition(".")[0] in ("hf_diloco", "transformers"):
        return False
    names = getattr(module, "__dict__", {})
    return name == "__main__" or "get_last_checkpoint" in names or "trainer_utils" in names


def _has_check(module: ModuleType) -> bool:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python reported them when it compiled the file.
            tree = ast.parse(inspect.getsource(module))
    except (OSError, TypeError, SyntaxError):  # It has no source, or the file has changed.
        return False
    conditions = (node for node in ast.walk(tree) if isinstance(node, ast.If))
    refusals = (node.test for node in conditions if any(isinstance(one, ast.Raise) for one in node.body))
    names = (getattr(node, "id", getattr(node, "attr", "")) for test in refusals for node in ast.walk(test))
    return not _LISTINGS.isdisjoint(names)
