"""Recognizes a script that refuses an ``output_dir`` which is not empty, as the examples of Transformers 4 do."""

import ast
import sys
from types import ModuleType

from hf_diloco.integrations.shared.setup.sources import name_of, tree_of

_LISTINGS = {"listdir", "scandir", "iterdir"}


def requires_empty_directory() -> bool:
    """Return whether the script, or a module that looks for its checkpoint, raises if a directory has entries."""
    modules = [module for name, module in list(sys.modules.items()) if _may_look_for_checkpoint(name, module)]
    return any(map(_has_check, modules))


def _may_look_for_checkpoint(name: str, module: ModuleType) -> bool:
    if name.partition(".")[0] in ("hf_diloco", "transformers"):
        return False
    names = getattr(module, "__dict__", {})
    if "__file__" not in names:  # The main module of `python -c` has no source, and asking for it causes a warning.
        return False
    return name == "__main__" or "get_last_checkpoint" in names or "trainer_utils" in names


def _has_check(module: ModuleType) -> bool:
    conditions = (node for node in ast.walk(tree_of(module)) if isinstance(node, ast.If))
    return any(_has_entries(node.test) for node in conditions if any(isinstance(one, ast.Raise) for one in node.body))


def _has_entries(test: ast.AST) -> bool:
    """Return whether a test asks for a directory with entries. ``not`` and ``== 0`` ask for an empty one."""
    operators = [test.op] if isinstance(test, ast.UnaryOp) else getattr(test, "ops", [])
    if any(isinstance(operator, ast.Not | ast.Eq | ast.Lt | ast.NotIn) for operator in operators):
        return False
    return name_of(test) in _LISTINGS or any(map(_has_entries, ast.iter_child_nodes(test)))
