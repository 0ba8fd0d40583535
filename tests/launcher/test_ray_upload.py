"""Tests for the selection of files that the Ray backend uploads."""

import json
import os
import shutil

import pytest
from pathspec import GitIgnoreSpec

from hf_diloco.errors import ConfigError
from hf_diloco.launcher.private_files import private_patterns
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = pytest.mark.fast


def make_run(path, *, tls=True, has_tape=True):
    directory = RunDirectory(path)
    directory.read_or_make_token(tls=tls)
    if has_tape:
        directory.tape.touch()
    return directory


def uploaded(root, run_dir):
    excludes = GitIgnoreSpec.from_lines(private_patterns(root, run_dir))
    walk = os.walk(root, followlinks=True)
    names = [os.path.relpath(os.path.join(parent, name), root) for parent, _, files in walk for name in files]
    return {name for name in names if not excludes.match_file(name)}


@pytest.mark.conformance
def test_secrets_of_other_runs_are_not_uploaded(tmp_path):
    root = tmp_path / "project"
    for name in ("exp/b", "exp/a", "a/b/c/[x] *", "runs/old", "../elsewhere/run"):
        token = make_run(root / name).token
    make_run(root / "failed/early", has_tape=False)
    make_run(root / "failed/plain", tls=False, has_tape=False)
    (root / "scratch").symlink_to(tmp_path / "elsewhere")
    shutil.copyfile(token, root / "copy")
    (root / "windows").write_text(token.read_text(), encoding="utf-16")
    kept = {"train.py": "", "exp/config.yaml": "", "data/token": "a word", "data/checksum": "0" * 64}
    for name, text in kept.items():
        (root / name).parent.mkdir(exist_ok=True)
        (root / name).write_text(text)
        (root / name).chmod(0o644)
    assert uploaded(root, root / "exp/b") == set(kept)


def test_credentials_of_other_tools_are_not_uploaded(tmp_path):
    key = "-----BEGIN {0}PRIVATE KEY-----\nmadeUp\n-----END {0}PRIVATE KEY-----\n"
    private = dict.fromkeys([".env", "app/.env.local", "prod.env", ".netrc", ".aws/credentials"], "")
    private |= {".cache/huggingface/token": "", "hub.txt": "hf_" + "a" * 34, "deploy": key.format("OPENSSH ")}
    private["account.json"] = json.dumps({"private_key": key.format("")})
    kept = {"env.py": "", "env/maze.py": "", "environment.yaml": "", "check.py": "'-----BEGIN PRIVATE KEY-----' in x"}
    for name, text in (private | kept).items():
        (tmp_path / name).parent.mkdir(exist_ok=True, parents=True)
        (tmp_path / name).write_text(text)
    assert uploaded(tmp_path, tmp_path / "run") == set(kept)


def test_symlink_cycle_is_excluded(tmp_path):
    (tmp_path / "loop").symlink_to(tmp_path)
    assert "/loop" in private_patterns(tmp_path, tmp_path / "run")


def test_run_dir_must_not_be_the_working_directory(tmp_path):
    with pytest.raises(ConfigError, match="Use a subdirectory"):
        private_patterns(tmp_path, tmp_path)
