"""Tests for parsing addresses and reading secret files."""

import os
import pickle

import pytest

from hf_diloco.config import DiLoCoPlugin, read_secret_file, split_address
from hf_diloco.errors import ConfigError
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("node_1.example:29600", ("node_1.example", 29600)),
        (" 10.0.0.5:29600\r\n", ("10.0.0.5", 29600)),
        ("[fd00::2]:80", ("fd00::2", 80)),
        ("[fe80::1%eth0]:80", ("fe80::1%eth0", 80)),
        ("::1:8080", ("::1", 8080)),
    ],
)
def test_valid_addresses_are_parsed(text, expected):
    assert DiLoCoPlugin(syncer=text, learner_id=0).address == expected


@pytest.mark.parametrize(
    "text", ["fd00::2", "fd00::1:2", "::1", "[fd00::2]", "[fd00::2:80", "[]:80", "a..b:80", "a:80:80", "<a>:80", "a:0"]
)
def test_invalid_addresses_are_rejected(text):
    with pytest.raises(ConfigError, match="is not an address; give host:port"):
        DiLoCoPlugin(syncer=text, learner_id=0)


def test_listener_accepts_port_zero():
    assert split_address("[::]:0", any_port=True) == ("::", 0)


def test_group_access_to_secret_files_is_removed(tmp_path):
    directory = RunDirectory(tmp_path)
    token = directory.read_or_make_token()
    for path in (directory.token, directory.certificate):
        path.chmod(0o660)
    assert directory.read_or_make_token() == token == read_secret_file(directory.token)
    directory.token.chmod(0o664)
    with pytest.raises(ConfigError, match="chmod 600"):
        directory.read_or_make_token()


def test_secrets_on_a_file_system_without_permissions_are_refused_until_they_are_moved(tmp_path, monkeypatch):
    exposed = RunDirectory(tmp_path / "shared")
    token = exposed.read_or_make_token()
    chmod = os.chmod
    with monkeypatch.context() as patch:
        patch.setattr(os, "chmod", lambda path, _mode: chmod(path, 0o777))
        for path in (exposed.token, exposed.certificate):
            os.chmod(path, 0o600)
        with pytest.raises(ConfigError, match="move it to another disk"):
            read_secret_file(exposed.token)
        with pytest.raises(ConfigError, match="move it to another disk"):
            exposed.read_or_make_token()
    moved = RunDirectory(exposed.path.rename(tmp_path / "home"))
    for path in (moved.token, moved.certificate):
        path.chmod(0o600)
    assert moved.read_or_make_token() == token == read_secret_file(moved.token)


@pytest.mark.parametrize("protocol", [0, pickle.HIGHEST_PROTOCOL])
def test_plugin_is_pickled_with_the_same_state_as_in_earlier_releases(protocol):
    plugin = DiLoCoPlugin(learner_id=3)
    assert plugin.__reduce_ex__(protocol)[2] == {**vars(plugin), "_variables": plugin._variables}
    loaded = pickle.loads(pickle.dumps(plugin, protocol))
    assert (vars(loaded), loaded._variables) == (vars(plugin), plugin._variables)
