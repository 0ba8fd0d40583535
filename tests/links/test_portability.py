"""Tests for connections on unusual system configurations and between different releases."""

import fcntl
import os
import shutil
import site
import socket
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from links_world import TOKEN, port_of

import hf_diloco
from hf_diloco.links.host import helper
from hf_diloco.links.loopback_check import check_transfer
from hf_diloco.links.port.handshake import LINK_PROTOCOL
from hf_diloco.links.syncer_end import NetworkSyncerLinks

pytestmark = pytest.mark.distributed


def test_transfer_works_without_memfd_create(monkeypatch):
    for module in (os, fcntl):
        for name in dir(module):
            if name.startswith(("memfd_", "MFD_")) or "_SEAL" in name:
                monkeypatch.delattr(module, name)
    check_transfer(1 << 20)  # raises unless the same bytes come back


@pytest.mark.long
def test_doctor_works_with_large_stacks_and_ipv6_loopback():
    if not shutil.which("ip") or subprocess.run(["unshare", "--net", "true"], check=False).returncode:
        pytest.skip("needs ip and permission to create a network namespace")
    # Under another label, 127.0.0.1 still works but ::1 becomes the first address of "lo".
    script = """
        ip link set lo up
        ip address del 127.0.0.1/8 dev lo
        ip address add 127.0.0.1/8 dev lo label lo:4
        ulimit -s 262144
        exec "$0" -m hf_diloco.cli.main doctor
    """
    done = subprocess.run(["unshare", "--net", "sh", "-ec", script, sys.executable], capture_output=True, text=True)
    assert "ok      transfer" in done.stdout, done.stdout + done.stderr


def test_standard_library_takes_precedence_over_site_packages(monkeypatch, tmp_path):
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.setattr(hf_diloco, "__file__", f"{site.getsitepackages()[0]}/hf_diloco/__init__.py")
    assert helper._environment()["PYTHONPATH"] == ""
    monkeypatch.setattr(hf_diloco, "__file__", f"{tmp_path}/hf_diloco/__init__.py")
    assert helper._environment()["PYTHONPATH"] == str(tmp_path)


def test_learner_from_old_release_is_reported_once(capfd):
    version = hf_diloco.__version__
    with closing(NetworkSyncerLinks("127.0.0.1", 0, TOKEN, transport="rpc")) as syncer:
        syncer.open()
        for _ in range(3):
            with socket.create_connection(("127.0.0.1", port_of(syncer)), 60) as sock, sock.makefile("rb") as reply:
                sock.sendall(b"HFDL\x00\x01C\x00")
                # Release 0.1.0 reads this layout, and stops with an error that names both versions.
                assert reply.read()[:22] == b"HFDL" + LINK_PROTOCOL.to_bytes(2, "big") + version.encode().ljust(
                    16, b"\0"
                )
        assert syncer.receive(0.0) is None
    assert capfd.readouterr().err.count(f"older hf-diloco (protocol 1), but this syncer has hf-diloco {version}") == 1


def test_all_process_groups_choose_a_reachable_interface():
    """Without new_gloo_group, a group often binds to loopback, which would only fail in multi-node runs."""
    sources = Path(hf_diloco.__file__).parent.rglob("*.py")
    assert [path.name for path in sources if "new_group(" in path.read_text(encoding="utf-8")] == ["groups.py"]
