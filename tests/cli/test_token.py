"""Tests for credentials that are created before the run starts."""

import os
import socket
import subprocess
import sys
from contextlib import closing

import pytest

from hf_diloco.errors import ConfigError
from hf_diloco.links.port.acceptor import Acceptor
from hf_diloco.links.port.inquiry import ask
from hf_diloco.links.port.syncer_secret import FILE_VARIABLE, VARIABLE, SyncerSecret
from hf_diloco.links.port.token import is_secret_file, make_certificate, read_token
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = pytest.mark.fast


@pytest.fixture
def credentials(hf_diloco, tmp_path):
    code, out, error = hf_diloco("token", "create", str(tmp_path / "credentials"))
    assert (code, error) == (0, "")
    for path in (tmp_path / "credentials").iterdir():
        assert path.read_text()[30:60] not in out
        assert path.stat().st_mode & 0o777 == 0o600
        assert is_secret_file(path.rename(tmp_path / "renamed"))
        (tmp_path / "renamed").rename(path)
    return tmp_path / "credentials"


@pytest.mark.parametrize("variable", [VARIABLE, FILE_VARIABLE])
def test_syncers_on_different_disks_have_the_same_identity(credentials, variable, tmp_path, monkeypatch):
    path = credentials / "syncer-secret"
    monkeypatch.setenv(variable, path.read_text() if variable == VARIABLE else str(path))
    first, second = RunDirectory(tmp_path / "first"), RunDirectory(tmp_path / "second")
    assert first.read_or_make_token() == second.read_or_make_token() == (credentials / "token").read_text().strip()
    assert first.certificate.read_text() == second.certificate.read_text()


def test_new_secret_replaces_the_token_and_keeps_the_run_id(credentials, tmp_path, monkeypatch):
    directory = RunDirectory(tmp_path / "run")
    run_id, before = directory.read_or_make_run_id(), directory.read_or_make_token()
    monkeypatch.setenv(FILE_VARIABLE, str(credentials / "syncer-secret"))
    assert before != directory.read_or_make_token() == (credentials / "token").read_text().strip()
    token = read_token(directory.token.read_text())
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        closing(Acceptor(listener, token.secret, directory.certificate, directory.status, print)) as acceptor,
    ):
        acceptor.start()
        assert ask(*listener.getsockname(), token, 60).run_id == run_id


def test_existing_credentials_are_not_overwritten(hf_diloco, credentials):
    (credentials / "syncer-secret").unlink()
    before = (credentials / "token").read_text()
    code, _, error = hf_diloco("token", "create", str(credentials))
    assert code == 2
    assert "token exists" in error
    assert {path.name: path.read_text() for path in credentials.iterdir()} == {"token": before}


def test_wrong_credentials_are_explained_without_being_quoted(tmp_path, monkeypatch):
    good = SyncerSecret.create()
    key, header, _ = good.certificate.partition("-----BEGIN CERTIFICATE")
    mixed = good._replace(certificate=key + header + make_certificate().partition(header)[2])
    for text, message in (
        (good.token(), "is not a syncer secret"),
        (good.text()[:-40], "is damaged"),
        (good.text() + ".", "is damaged"),
        (mixed.text(), "is damaged"),
    ):
        monkeypatch.setenv(VARIABLE, text)
        with pytest.raises(ConfigError, match=message) as caught:
            RunDirectory(tmp_path).read_or_make_token()
        assert good.secret not in str(caught.value)
        assert not (tmp_path / "token").exists()
    with pytest.raises(ConfigError, match="only the syncer may have"):
        read_token(good.text())


def test_any_mode_is_accepted_on_a_read_only_mount(credentials):
    if os.geteuid():
        pytest.skip("mounting needs root")
    (credentials / "token").chmod(0o644)
    code = "import sys, hf_diloco.config as c; c.read_secret_file(sys.argv[1] + '/token')"
    script = '! "$1" -c "$2" "$0" && mount --bind -o ro "$0" "$0" && "$1" -c "$2" "$0"'
    command = ["unshare", "--mount", "sh", "-c", script, credentials, sys.executable, code]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("is accessible to other users (mode 0644)") == 1


def test_no_credentials_are_written_to_a_file_system_without_permissions(hf_diloco, tmp_path, monkeypatch):
    exposed = RunDirectory(tmp_path / "shared" / "run")
    with monkeypatch.context() as patch:
        patch.setattr("hf_diloco.config.permission_bits", lambda descriptor: 0o777)
        code, _, error = hf_diloco("token", "create", str(tmp_path / "shared"))
        with pytest.raises(ConfigError, match="Choose a directory on another disk"):
            exposed.read_or_make_token()
    assert code != 0
    assert "ignores permissions" in " ".join(error.split())
    assert not [path for path in (tmp_path / "shared").rglob("*") if path.is_file()]
    assert read_token(RunDirectory(tmp_path / "home" / "run").read_or_make_token()).secret
