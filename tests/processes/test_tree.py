"""Tests for reading the process table and for recognizing launchers."""

import os
import sys

import pytest

from hf_diloco.processes import tree
from hf_diloco.processes.accelerate_launch import substitute

pytestmark = pytest.mark.fast


def test_process_name_may_be_invalid_utf8(tmp_path, monkeypatch):
    for pid, stat in ((7, b"7 (entra\xc3) (x) S %d 0" % os.getpid()), (8, b"8 (b) S 7 0"), (9, b"")):
        (tmp_path / str(pid)).mkdir()
        (tmp_path / str(pid) / "stat").write_bytes(stat)
    monkeypatch.setattr(tree, "_PROC", tmp_path)
    assert tree.descendants() == {7, 8}


def test_only_accelerate_launch_of_this_environment_is_substituted():
    accelerate = os.path.join(os.path.dirname(sys.executable), "accelerate")
    expected = [sys.executable, "-m", tree.ACCELERATE_LAUNCH, "train.py"]
    assert substitute([accelerate, "launch", "train.py"]) == expected
    assert substitute([sys.executable, "-m", "accelerate.commands.launch", "train.py"]) == expected
    for command in ([accelerate, "env"], ["/other/bin/accelerate", "launch", "train.py"], [sys.executable, "train.py"]):
        assert substitute(command) == command
