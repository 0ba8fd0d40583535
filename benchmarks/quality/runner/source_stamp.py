"""Identifies the code that produced a stored result, so that a benchmark never passes on the results of other code.

A result is *stale* if its stamp differs from that of this checkout. The manual may still show it, but a benchmark
measures it again before it checks a target. Comments, docstrings and formatting do not change a stamp.
"""

import ast
import hashlib
from collections.abc import Iterable, Iterator
from functools import cache
from importlib.metadata import version
from pathlib import Path

import hf_diloco

PACKAGE = Path(hf_diloco.__file__).parent
_LIBRARIES = ("torch", "transformers", "accelerate")
_DOCUMENTED = (ast.Module, ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)


def source_stamp(files: Iterable[Path]) -> str:
    """Return a digest of these files and of the versions of the training libraries."""
    parts = [*sorted(map(_code, set(files))), *map(version, _LIBRARIES)]
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:12]


def package_files() -> list[Path]:
    """Return all modules of the package, on which a run with real processes depends."""
    return list(PACKAGE.rglob("*.py"))


def files_used_by(script: Path, folder: Path | None = None) -> set[Path]:
    """Return a script, and what it imports directly or indirectly from the package and ``folder``, or else its own."""
    found: set[Path] = set()
    pending = [script]
    while pending:
        path = pending.pop()
        if path in found or not path.is_file():
            continue
        found.add(path)
        for name in _imported_names(_tree(path)):
            root = PACKAGE.parent if name.partition(".")[0] == PACKAGE.name else folder or script.parent
            module = root.joinpath(*name.split("."))
            pending += [module.with_suffix(".py"), module / "__init__.py"]
    return found


def _imported_names(node: ast.AST) -> Iterator[str]:
    """Yield each imported name that may be a module, except for those that only a type checker imports."""
    match node:
        case ast.Import():
            yield from (alias.name for alias in node.names)
        case ast.ImportFrom(module=str(module)):
            yield module
            yield from (f"{module}.{alias.name}" for alias in node.names)
        case ast.expr() | ast.If(test=ast.Name(id="TYPE_CHECKING"), orelse=[]):
            return
        case _:
            for child in ast.iter_child_nodes(node):
                yield from _imported_names(child)


@cache
def _tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text("utf-8"))


@cache
def _code(path: Path) -> str:
    if path.suffix != ".py":
        return path.read_text("utf-8")
    tree = _tree(path)
    for node in ast.walk(tree):
        if isinstance(node, _DOCUMENTED) and ast.get_docstring(node) is not None:
            del node.body[0]
    return ast.unparse(tree)
