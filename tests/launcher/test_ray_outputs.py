"""Tests for copying output files back from Ray's temporary working directories."""

import os
from pathlib import Path

import pytest

from hf_diloco.errors import DiLoCoError
from hf_diloco.integrations.shared.saving.results import Result, staged
from hf_diloco.launcher.ray import outputs
from hf_diloco.launcher.ray.outputs import Output, Workspace, download, newest

pytestmark = pytest.mark.fast


def write(root, files, written_at=1):
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
        os.utime(root / name, (written_at, written_at))
    return Workspace(root.name, root.name, root, started_ns=0)


def read(root):
    return {str(path.relative_to(root)): path.read_text() for path in root.rglob("*") if path.is_file()}


def test_latest_results_are_copied_once(tmp_path, monkeypatch):
    monkeypatch.setattr(outputs, "_CHUNK_BYTES", 2)
    results = {"out/model": "global", "out/learner-0/log": "0", "empty": ""}
    skipped = {"out/learner-0/model": "global", "out/learner-0/checkpoint-5/model": "5", "run/token": "secret"}
    finished = write(tmp_path / "a", results | skipped, written_at=2)
    left_early = write(tmp_path / "b", {"out/model": "local", "out/learner-1/log": "1"})
    found = [(node, output) for node in (finished, left_early) for output in node.outputs(tmp_path / "a" / "run")]
    (tmp_path / "home").mkdir()
    for node, output in newest(found):
        download(output, node.read, tmp_path / "home", tmp_path / "replaced")
    copied = read(tmp_path / "home")
    assert copied.pop("out/.rayignore").endswith("\n*\n")
    assert copied == results | {"out/learner-1/log": "1"}


@pytest.mark.conformance
def test_global_model_is_preferred_over_newer_local_model(tmp_path):
    found = []
    for learner_id, (text, written_at) in enumerate([("global", 1), ("local", 2)]):
        node = Workspace(text, text, tmp_path / text, started_ns=0)
        with staged(node.path / "out", learner_id, Result(text == "global", joined_at=0.0)) as directory:
            write(directory, {"model.safetensors": text}, written_at)
        found += [(node, output) for output in node.outputs(Path("run"))]
    assert [(node.host, str(output.name)) for node, output in newest(found)] == [("global", "out/model.safetensors")]


def test_uploaded_files_are_not_copied(tmp_path):
    node = write(tmp_path, {"train.py": ""})
    assert node._replace(started_ns=(tmp_path / "train.py").stat().st_ctime_ns + 1).outputs(Path("run")) == []


def test_existing_files_are_kept(tmp_path):
    old, new = {"log": "old", "model.safetensors": "old"}, {"log": "new", "model.safetensors.index.json": "new"}
    home, node = write(tmp_path / "home", old).path, write(tmp_path / "node", new)
    with pytest.raises(DiLoCoError, match="log changed during the copy"):
        download(Output(Path("log"), 4, 0), node.read, home, tmp_path / "replaced")
    assert read(home) == old
    for output in node.outputs(Path("run")):
        download(output, node.read, home, tmp_path / "replaced")
    assert (read(home), read(tmp_path / "replaced")) == (new, old)
