"""Detects scripts that train several Trainers in sequence, so that they fail before any training is done."""

from __future__ import annotations

import ast
import linecache
import sys
import traceback
import warnings
from collections.abc import Iterator

from hf_diloco.processes.target import NO_ATTACH

REMEDY = (
    "A run is one train() call. Launch one run per stage or fold, and start each stage from the previous run's "
    f"RUN_DIR/model. To distribute one stage only, pass {NO_ATTACH} and give that Trainer a DiLoCoCallback."
)

_LIBRARIES = {"hf_diloco", "transformers"}
_EXITS = {"exit", "_exit", "quit"}


def next_stage() -> str | None:
    """Return the ``file:line`` where the script later trains a second Trainer, or None if that is not certain."""
    for frame, line in traceback.walk_stack(sys._getframe()):
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _LIBRARIES:
            source = "".join(linecache.getlines(frame.f_code.co_filename))
            if "HF_DILOCO_SYNCER" in source:  # the script may switch to another run, or to none
                return None
            if "Trainer" in source and (found := _next_train(source, line)):
                return f"{frame.f_code.co_filename}:{found}"
    return None


def _next_train(source: str, line: int) -> int | None:
    """Return the line number of the first unconditional ``train()`` call on a new Trainer after ``line``."""
    trainers: set[str] = set()
    for statement in _statements_after(source, line):
        nodes = list(ast.walk(statement))
        if any(isinstance(node, ast.Return | ast.Raise | ast.Break | ast.Continue) for node in nodes):
            return None
        calls = [node for node in nodes if isinstance(node, ast.Call)]
        if any(_name(call.func) in _EXITS for call in calls):
            return None
        is_conditional = any(isinstance(node, ast.IfExp | ast.BoolOp | ast.Lambda) for node in nodes)
        if isinstance(statement, ast.Assign) and _creates_trainer(statement.value):
            trainers.update(map(ast.unparse, statement.targets))
        elif isinstance(statement, ast.Assign | ast.Expr) and not is_conditional:
            for method in (call.func for call in calls if isinstance(call.func, ast.Attribute)):
                if method.attr == "train" and (_creates_trainer(method.value) or ast.unparse(method.value) in trainers):
                    return method.lineno
    return None


def _statements_after(source: str, line: int) -> Iterator[ast.stmt]:
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python reported them when it compiled the file
            tree = ast.parse(source)
    except (SyntaxError, ValueError):
        return
    for node in ast.walk(tree):
        for block in (getattr(node, "body", None), getattr(node, "orelse", None)):
            for index, one in enumerate(block if isinstance(block, list) else ()):
                if isinstance(one, ast.Assign | ast.Expr) and one.lineno <= line <= (one.end_lineno or 0):
                    yield from block[index + 1 :]  # type: ignore[index]


def _creates_trainer(node: ast.expr) -> bool:
    """Return whether an AST node instantiates Trainer or one of its imported subclasses, matching by name."""
    pending = [sys.modules["transformers.trainer"].Trainer]
    while pending and isinstance(node, ast.Call):
        if (kind := pending.pop()).__name__ == _name(node.func):
            return True
        pending += kind.__subclasses__()
    return False


def _name(node: ast.expr) -> str:
    return getattr(node, "id", getattr(node, "attr", ""))
