"""Parses the source of a user's script. A source that is missing or has changed gives an empty tree."""

import ast
import inspect
import warnings
from types import ModuleType


def parse(text: str) -> ast.AST:
    """Return the syntax tree of some statements."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python reported them when it compiled the file.
            return ast.parse(text)
    except SyntaxError, ValueError:
        return ast.parse("")


def tree_of(module: ModuleType) -> ast.AST:
    """Return the syntax tree of a module."""
    try:
        return parse(inspect.getsource(module))
    except OSError, TypeError:
        return parse("")


def name_of(node: ast.AST) -> str:
    """Return the last name in a variable, attribute, import or call, or an empty string."""
    if isinstance(node, ast.Call):
        return name_of(node.func)
    return node.name if isinstance(node, ast.alias) else getattr(node, "id", getattr(node, "attr", ""))
