"""Tests for Windows and macOS that need neither. `platforms/check_windows.py` runs a learner under Wine."""

import re
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch

import hf_diloco
from hf_diloco.cli.main import main
from hf_diloco.core.device_copies import has_streams
from hf_diloco.links.learner_end import NetworkLearnerLink

pytestmark = pytest.mark.fast


@pytest.fixture(params=["win32", "darwin"])
def system(request, monkeypatch):
    monkeypatch.setattr("hf_diloco.systems.sys", mock.Mock(platform=request.param))
    return request.param


def test_posix_modules_are_imported_only_where_linux_is_certain():
    posix = re.compile(r"(?m)^(import|from) (fcntl|resource|termios|pwd|pty)\b|os\.register_at_fork")
    sources = Path(hf_diloco.__file__).parent.rglob("*.py")
    found = {f"{path.parent.name}/{path.name}" for path in sources if posix.search(path.read_text(encoding="utf-8"))}
    assert found == {"hf_diloco/systems.py", "chaos/network.py", "torch_rpc/sandbox.py"}


@pytest.mark.parametrize("command", ["launch train.py", "join localhost:1 train.py", "guard true"])
def test_command_says_that_it_needs_linux(system, monkeypatch, capsys, command):
    monkeypatch.setattr(sys, "argv", ["hf-diloco", *command.split()])
    with pytest.raises(SystemExit, match="1"):
        main()
    assert f"{command.split()[0]}` runs on Linux only; this is {system}" in capsys.readouterr().err


def test_learner_uses_the_direct_transport(system):
    assert NetworkLearnerLink("localhost", 1, "secret", 0, "a", transport="auto").transport == "direct"


@pytest.mark.parametrize(("kind", "expected"), [("mps", False), ("xpu", True)])
def test_mps_copies_synchronously_even_if_it_has_streams(monkeypatch, kind, expected):
    device = torch.device(kind)
    library = mock.Mock(**{"accelerator.current_accelerator.return_value": device})
    monkeypatch.setattr("hf_diloco.core.device_copies.torch", library)
    assert has_streams.__wrapped__(device) is expected
