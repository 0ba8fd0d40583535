import errno
import fcntl
import hashlib
import json
import os
import ssl
import stat
import subprocess
import sys
import time
from pathlib import Path

import pytest

from hf_diloco.core.settings import SyncerConfig, config_from_dict, config_to_dict
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.links.port.token import read_token
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = pytest.mark.fast


def test_subdirectories_are_created(tmp_path):
    directory = RunDirectory(tmp_path / "runs" / "a")
    assert directory.checkpoints.is_dir()
    assert directory.logs.is_dir()
    assert {item.name for item in directory.path.iterdir()} == {"checkpoints", "logs"}


def test_unwritable_directory_is_reported(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(DiLoCoError, match=r"file/a is not a directory"):
        RunDirectory(tmp_path / "file" / "a")


def test_address_in_place_of_a_directory_is_explained():
    with pytest.raises(ConfigError, match=r"^127\.0\.0\.1:29872 is an address.*on the syncer's machine"):
        RunDirectory("127.0.0.1:29872", create=False)


def test_missing_directory_raises_if_create_is_false(tmp_path):
    with pytest.raises(ConfigError, match="There is no run directory"):
        RunDirectory(tmp_path / "a", create=False)
    assert not (tmp_path / "a").exists()


def test_token_and_certificate_are_created_once_with_private_permissions(tmp_path):
    directory = RunDirectory(tmp_path)
    token = directory.read_or_make_token()
    secret, fingerprint = read_token(token)
    assert len(bytes.fromhex(secret)) == 32
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory.certificate)  # key and certificate belong together
    pem = directory.certificate.read_text().partition("-----END PRIVATE KEY-----\n")[2]
    assert hashlib.sha256(ssl.PEM_cert_to_DER_cert(pem)).hexdigest() == fingerprint
    for path in (directory.token, directory.certificate, directory.syncer_secret):
        assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert RunDirectory(tmp_path).read_or_make_token() == token
    assert {item.name for item in tmp_path.iterdir()} == {
        "checkpoints",
        "logs",
        "token",
        "certificate.pem",
        "syncer-secret",
    }


def test_token_without_tls_has_no_fingerprint(tmp_path):
    directory = RunDirectory(tmp_path)
    token = directory.read_or_make_token()
    assert directory.read_or_make_token(tls=False) == token.partition(".")[0]
    assert directory.token.read_text().strip() == token.partition(".")[0]
    assert directory.read_or_make_token() == token


@pytest.mark.parametrize("name", ["token", "certificate.pem"])
@pytest.mark.parametrize("mode", [0o604, 0o644])
def test_world_readable_secret_is_rejected(tmp_path, name, mode):
    RunDirectory(tmp_path).read_or_make_token()
    (tmp_path / name).chmod(mode)
    with pytest.raises(ConfigError, match=rf"mode {mode:04o}.*chmod 600 {tmp_path / name}"):
        RunDirectory(tmp_path).read_or_make_token()


@pytest.mark.parametrize("name", ["token", "certificate.pem"])
def test_corrupt_secret_is_reported(tmp_path, name):
    RunDirectory(tmp_path).read_or_make_token()
    (tmp_path / name).write_text("")
    with pytest.raises(DiLoCoError, match=rf"{name} is empty or broken"):
        RunDirectory(tmp_path).read_or_make_token()


def test_resumed_run_keeps_its_settings(tmp_path):
    directory = RunDirectory(tmp_path)
    assert not directory.has_run
    with directory:
        directory.tape.write_text('{"kind": "start"}\n{"kind": "values"}\n')
        directory.config.write_text(json.dumps(config_to_dict(SyncerConfig(outer_lr=0.5))))
    with directory:
        assert directory.has_run
        assert directory.settings_of_run({"outer_lr": 0.5}) == config_to_dict(SyncerConfig(outer_lr=0.5))
        with pytest.raises(ConfigError, match=r"started with overlap_steps=2, not 7\. Omit --overlap-steps"):
            directory.settings_of_run({"overlap_steps": 7})
        assert directory.settings_of_run({"outer_lr": 0.7}) == config_to_dict(SyncerConfig(outer_lr=0.7))
        assert directory.settings_of_run({"eval_every": 7})["eval_every"] == 7, "it makes no other run"
        directory.config.write_text('{"outer_lr": 0.5, "gone": 1}')
        with pytest.raises(ConfigError, match="unknown setting 'gone'"):
            directory.settings_of_run({})


def test_settings_from_first_learner_cannot_be_changed(tmp_path):
    directory = RunDirectory(tmp_path)
    directory.config.write_text(json.dumps(config_to_dict(SyncerConfig())))
    told = {"kind": "layout", "num_shards": 3, "num_fragments": 4}
    layout = [json.dumps({**told, "total_steps": steps}) for steps in (40, 100)]
    directory.tape.write_text('{"kind": "start"}\n' + "\n".join(layout) + "\n")
    assert directory.settings_of_run({})["total_steps"] is None, "no learner has uploaded the values"
    assert directory.settings_of_run({"total_steps": 500})["total_steps"] == 500, "nothing has begun"
    assert config_from_dict(directory.settings_of_run({})) == SyncerConfig(), "what was not given is still not given"
    with directory.tape.open("a") as tape:
        tape.write('{"kind": "values"}\n')
    assert directory.settings_of_run({"total_steps": 100})["num_shards"] == 3
    assert directory.settings_of_run({})["total_steps"] is None, "the checkpoint has the run's length"
    with pytest.raises(ConfigError, match=r"started with num_fragments=4, not 24\."):
        directory.settings_of_run({"num_fragments": 24})
    with pytest.raises(ConfigError, match=r"started with num_shards=3, not 5\."):
        directory.settings_of_run({"num_shards": 5})


def fail_to_start(path, tape=""):
    """Simulate a syncer that creates all of its files and then fails to start, and return its auth token."""
    with RunDirectory(path) as directory:
        token = directory.read_or_make_token()
        directory.tape.write_text(tape)
        (directory.logs / "syncer.log").write_text("it failed")
        raise ZeroDivisionError(token)


def test_failed_start_removes_its_files(tmp_path):
    with pytest.raises(ZeroDivisionError):
        fail_to_start(tmp_path / "runs" / "a")
    assert not any(tmp_path.iterdir())


def test_failed_start_keeps_existing_files(tmp_path):
    (tmp_path / "logs").mkdir()
    (tmp_path / "logs" / "mine").touch()
    with pytest.raises(ZeroDivisionError):
        fail_to_start(tmp_path)
    assert {path.name for path in tmp_path.rglob("*")} == {"logs", "mine", "syncer.log"}
    with pytest.raises(ZeroDivisionError) as failure:
        fail_to_start(tmp_path, tape='{"kind": "start"}\n')
    assert failure.value.args == (RunDirectory(tmp_path).read_or_make_token(),), "a run had begun"


def test_second_syncer_cannot_lock_run_directory(tmp_path):
    claim = f"from hf_diloco.storage.run_directory import RunDirectory; RunDirectory({str(tmp_path)!r}).claim()"
    with RunDirectory(tmp_path):
        second = subprocess.run([sys.executable, "-c", claim], capture_output=True, text=True)
        assert second.returncode != 0
        assert f"in use by the syncer with pid {os.getpid()} on {os.uname().nodename}" in second.stderr
    assert subprocess.run([sys.executable, "-c", claim]).returncode == 0  # the lock is released when its holder exits
    RunDirectory(tmp_path).claim()


@pytest.mark.parametrize("content", ["", "{", "[1]", "\x00"])
def test_corrupt_status_file_is_treated_as_empty(tmp_path, content):
    directory = RunDirectory(tmp_path)
    assert directory.read_status() == {}
    directory.status.write_text(content)
    assert directory.read_status() == {}


def not_implemented(*args):
    raise OSError(errno.ENOSYS, "Function not implemented")


@pytest.mark.parametrize("has_locks", [True, False])
def test_heartbeat_is_used_if_file_locks_are_unsupported(tmp_path, monkeypatch, caplog, has_locks):
    directory = RunDirectory(tmp_path)

    def write_status(now):
        directory.status.write_text(json.dumps({"state": "training", "host": "another-node", "time": now}))

    if not has_locks:
        monkeypatch.setattr(fcntl, "flock", not_implemented)
    write_status(1.0)
    monkeypatch.setattr(time, "sleep", lambda _: write_status(2.0))
    with pytest.raises(ConfigError, match="is in use"):
        directory.claim()
    with directory:  # the time stays at 2.0: the other syncer has died
        assert ("cannot be locked" in caplog.text) != has_locks


def test_file_system_without_rename_is_rejected_at_the_start(tmp_path, monkeypatch):
    monkeypatch.setattr(Path, "rename", not_implemented)
    with pytest.raises(DiLoCoError, match="must support appending and renaming"):
        RunDirectory(tmp_path / "run")
    assert not any(tmp_path.iterdir())


@pytest.mark.parametrize("content", ["", "[]", "null", '{"sync_every": "8"}', '{"model_type": "llama"}'])
def test_corrupt_config_is_reported(tmp_path, content):
    directory = RunDirectory(tmp_path)
    directory.config.write_text(content)
    with pytest.raises(ConfigError, match=r"config\.json cannot be read: .* Restore it"):
        directory.settings_of_run({})


@pytest.mark.parametrize("name", ["token", "certificate.pem"])
@pytest.mark.parametrize("mode", [0o640, 0o620])
def test_group_permissions_are_removed_from_a_secret(tmp_path, name, mode):
    token = RunDirectory(tmp_path).read_or_make_token()
    (tmp_path / name).chmod(mode)
    assert RunDirectory(tmp_path).read_or_make_token() == token
    assert (tmp_path / name).stat().st_mode & 0o777 == 0o600


def test_unreadable_token_is_not_taken_for_a_missing_one(tmp_path):
    directory = RunDirectory(tmp_path / "run")
    directory.token.symlink_to(directory.token)
    with pytest.raises(OSError, match="symbolic links"):
        RunDirectory(tmp_path / "run")
    assert directory.token.is_symlink()
