"""Tests that only the state machine changes a member, by reading the source of the packages that can reach one."""

import ast
import dataclasses
import re
from pathlib import Path

import pytest

import hf_diloco
from hf_diloco.protocol.syncer.membership.members import HeldFragment, Member

pytestmark = pytest.mark.fast

SOURCE = Path(hf_diloco.__file__).parent
IDENTITY = {"learner_id", "incarnation"}
FIELDS = {field.name for kind in (Member, HeldFragment) for field in dataclasses.fields(kind)} - IDENTITY | {"members"}
MEMBER_METHODS = {"transition", "begin_delivery", "hold"}
FIELD_METHODS = {"add", "append", "clear", "discard", "pop", "remove", "setdefault", "update", "record", "refresh"}
# These variables hold other objects, some of whose attributes have the same names.
OTHER_OBJECTS = {"self", "account", "learner", "status", "reader", "state"}


def is_field(node):
    while isinstance(node, ast.Subscript):
        node = node.value
    return isinstance(node, ast.Attribute) and node.attr in FIELDS and ast.unparse(node.value) not in OTHER_OBJECTS


def changes(source):
    """Yield the expressions that assign to a field of a member, or call a method that changes one."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
                if is_field(node):
                    yield ast.unparse(node)
            case ast.Call(func=ast.Attribute(value=owner, attr=method)):
                if method in MEMBER_METHODS or (method in FIELD_METHODS and is_field(owner)):
                    yield ast.unparse(node)


@pytest.mark.parametrize(
    "line",
    [
        "self._members[who].standing = Standing.HUNG",
        "one.fragments[0].merged_steps += 1",
        "member.transition(Event.STOP_SENT)",
        "member.to_merge.clear()",
        "del rounds.members[who]",
    ],
)
def test_change_is_recognized(line):
    assert list(changes(line))


def test_nothing_outside_the_protocol_changes_a_member():
    found = {}
    for path in SOURCE.rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if ".members" in source and not path.is_relative_to(SOURCE / "protocol"):
            found[path.relative_to(SOURCE).as_posix()] = list(changes(source))
    assert "syncer/run.py" in found
    assert {name: lines for name, lines in found.items() if lines} == {}


def test_only_the_coordinator_and_the_shared_progress_give_inputs_to_the_state_machine():
    """Everything else in the syncer gets a ``RoundsView``."""
    uses = re.compile(r"import .*\bRounds\b|\.rounds\.(?!await_at_most)")
    modules = (SOURCE / "syncer").rglob("*.py")
    found = {path.name for path in modules if uses.search(path.read_text(encoding="utf-8"))}
    assert found == {
        "run.py",
        "run_state.py",
        "actions.py",
        "attendance.py",
        "last_checkpoint.py",
        "progress.py",
        "measure.py",
    }


def test_one_module_sets_the_standing():
    modules = (SOURCE / "protocol").rglob("*.py")
    assert [path.name for path in modules if ".standing = " in path.read_text(encoding="utf-8")] == ["standings.py"]
