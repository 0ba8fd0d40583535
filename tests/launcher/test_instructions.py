"""Tests for the join commands that the launcher prints."""

import shlex
import socket
from types import SimpleNamespace

import psutil
import pytest

from hf_diloco.launcher.instructions import is_loopback, join_instructions
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = pytest.mark.fast


def test_loopback_hosts_are_detected():
    assert all(is_loopback(host) for host in ("127.0.0.1", "127.0.0.2", "::1", "localhost"))
    assert not any(is_loopback(host) for host in ("0.0.0.0", "10.0.0.1", "::", "host.example", "127.example"))


def test_command_can_be_pasted_and_hides_the_token(tmp_path):
    directory = RunDirectory(tmp_path / "it's a run (2)")
    token = directory.read_or_make_token()
    text = join_instructions("[::1]:29600", directory)
    command = ["hf-diloco", "join", "[::1]:29600", "--token-file", str(directory.token), "train.py"]
    assert shlex.split(text.splitlines()[-1]) == command
    variables = ["HF_DILOCO_SYNCER=[::1]:29600", f"HF_DILOCO_TOKEN_FILE={directory.token}"]
    assert shlex.split(text.splitlines()[-3]) == [*variables, "accelerate", "launch", "train.py"]
    assert token not in text + join_instructions("0.0.0.0:29600", directory)


def test_wildcard_host_is_replaced_with_local_addresses(tmp_path, monkeypatch):
    addresses = [SimpleNamespace(family=socket.AF_INET, address=one) for one in ("127.0.0.1", "10.9.0.7", "10.8.0.7")]
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: {"lan": addresses})
    text = join_instructions("0.0.0.0:1", RunDirectory(tmp_path))
    assert "scp " in text
    assert "hf-diloco join 10.9.0.7:1 --token-file hf-diloco-token train.py" in text
    assert text.endswith("other addresses: 10.8.0.7.")


@pytest.mark.parametrize(
    ("advertise", "shown"),
    [("host.example", "host.example:29600"), ("1.2.3.4:80", "1.2.3.4:80"), ("fd00::2", "'[fd00::2]:29600'")],
)
def test_advertised_address_is_shown(tmp_path, advertise, shown):
    directory = RunDirectory(tmp_path)
    directory.advertised.write_text(advertise)
    assert f"join {shown} " in join_instructions("0.0.0.0:29600", directory)
