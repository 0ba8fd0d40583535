"""Tests for uploading a run to a mirror and restoring it, with a crash at every point."""

import itertools
import json
import shutil
from pathlib import Path

import pytest
from made_up_run import MadeUpRun
from stored_runs import contents

from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.syncer.disk import tape_parts
from hf_diloco.syncer.disk.run_directory import RunDirectory
from hf_diloco.syncer.disk.saved_run import latest_run
from hf_diloco.syncer.disk.tape import read_tape
from hf_diloco.syncer.mirror.restore import open_mirror, restore_if_empty
from hf_diloco.syncer.mirror.store import Store
from hf_diloco.syncer.mirror.upload import MirrorTakenError, Uploader

pytestmark = pytest.mark.fast


class Killed(BaseException):
    pass


class InterruptedStore(Store):
    """Calls ``interrupt`` before its request number ``at``. A write that is killed leaves half a file."""

    def __init__(self, url, at, interrupt):
        super().__init__(url)
        self._countdown, self._interrupt = itertools.count(at, -1), interrupt

    def write(self, key, content):
        if next(self._countdown) == 0:
            whole = content.read_bytes() if isinstance(content, Path) else content
            super().write(key, whole[: len(whole) // 2])
            self._interrupt()
        super().write(key, content)

    def delete(self, key):
        if next(self._countdown) == 0:
            self._interrupt()
        super().delete(key)


def kill():
    raise Killed


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A run with two copies in its mirror, and a newer checkpoint."""
    monkeypatch.setattr(tape_parts, "PART_BYTES", 2000)
    monkeypatch.setattr("os.fsync", lambda _: None)
    run = MadeUpRun(tmp_path / "run")
    run.url = str(tmp_path / "mirror")
    for is_mirrored in (True, True, False):
        run.merge(6)
        run.save()
        if is_mirrored:
            upload(run, Store(run.url))
    run.tape.close()
    return run


def upload(run, store, directory=None):
    directory = directory or run.directory
    saved = latest_run(directory)
    Uploader(store, directory).upload(saved.checkpoint.path, saved.facts.outer_step, run.tape.size_bytes)


def restore(run, path):
    """Restore the run, check its parameters and tape, and return its step."""
    directory = RunDirectory(path)
    step = restore_if_empty(directory, run.url)
    state, _, num_lost = run.successor(directory)
    assert (max(state.versions).outer_step, num_lost) == (step, 0)
    assert read_tape(directory.tape) == read_tape(run.directory.tape)[:step]
    return step


def interruptions(run, tmp_path):
    """Yield 0, 1, 2 and so on, each time with the mirror and the directory as they were at first."""
    shutil.copytree(run.url, tmp_path / "original")
    position = run.directory.mirror_position.read_bytes()
    for at in itertools.count():
        shutil.rmtree(run.url)
        shutil.copytree(tmp_path / "original", run.url)
        run.directory.mirror_position.write_bytes(position)
        yield at


def test_kill_at_any_point_of_an_upload_leaves_a_mirror_that_restores(run, tmp_path):
    steps = []
    for at in interruptions(run, tmp_path):
        try:
            upload(run, InterruptedStore(run.url, at, kill))
            break
        except Killed:
            shutil.copytree(run.url, tmp_path / f"killed-{at}")
        upload(run, Store(run.url))
        assert restore(run, tmp_path / f"after-retry-{at}") == 18
        shutil.rmtree(run.url)
        (tmp_path / f"killed-{at}").rename(run.url)
        steps.append(restore(run, tmp_path / f"after-kill-{at}"))
    assert steps == sorted(steps)
    assert min(steps.count(12), steps.count(18)) >= 4, "uploads and deletions were both interrupted"


def test_old_host_cannot_harm_the_mirror_at_any_point_of_its_upload(run, tmp_path):
    taken = []

    def take_over():
        directory = RunDirectory(tmp_path / f"new-{len(taken)}")
        taken.append(restore_if_empty(directory, run.url))
        upload(run, Store(run.url), directory)

    for at in interruptions(run, tmp_path):
        try:
            upload(run, InterruptedStore(run.url, at, take_over))
        except MirrorTakenError:
            assert len(taken) > at
        if len(taken) == at:
            break
        with pytest.raises(MirrorTakenError, match="outdated copy"):
            upload(run, Store(run.url))
        assert restore(run, tmp_path / f"later-{at}") == taken[-1]
    assert set(taken) == {12, 18}


def test_mirror_keeps_only_the_last_two_copies_and_uploads_each_file_once(run, tmp_path):
    restore(run, tmp_path / "new")
    for _ in range(2):
        upload(run, Store(run.url), RunDirectory(tmp_path / "new"))
    upload(run, InterruptedStore(run.url, 2, kill), RunDirectory(tmp_path / "new"))  # one manifest replaces another
    (generation,) = Path(run.url).iterdir()
    manifests = [json.loads(path.read_text()) for path in generation.glob("manifest-*")]
    assert len(manifests) == 2
    assert {path.name for path in generation.glob("files/*")} == set(manifests[0]["files"].values())


def test_damaged_copy_falls_back_to_the_previous_one(run, tmp_path):
    def damage(manifest):
        name = next(sha for name, sha in json.loads(manifest.read_text())["files"].items() if "fragment" in name)
        (manifest.parent / "files" / name).write_text("damaged")

    older, newer = sorted(Path(run.url).glob("*/manifest-*"))
    damage(newer)
    assert restore(run, tmp_path / "first") == 6
    damage(older)
    before = contents(Path(run.url))
    with pytest.raises(DiLoCoError, match="no intact copy"):
        restore(run, tmp_path / "second")
    assert contents(Path(run.url)) == before


def test_other_run_and_older_copy_of_the_directory_are_refused(run, tmp_path):
    shutil.copytree(run.directory.path, tmp_path / "older")
    upload(run, Store(run.url))
    with pytest.raises(MirrorTakenError, match="outdated copy"):
        upload(run, Store(run.url), RunDirectory(tmp_path / "older"))
    (run.directory.path / "run-id").write_text("another")
    with pytest.raises(MirrorTakenError, match="holds another run"):
        upload(run, Store(run.url))


def test_manifest_cannot_name_a_file_outside_the_directory(run, tmp_path):
    manifest = max(Path(run.url).glob("*/manifest-*"))
    manifest.write_text(manifest.read_text().replace('"run-id"', '"../../escaped"'))
    with pytest.raises(DiLoCoError, match="outside the run directory"):
        restore(run, tmp_path / "new")


@pytest.mark.parametrize(
    ("url", "message"),
    [("memory://key:secret@bucket", "password"), ("nosuch://bucket", "cannot be opened"), ("{}/copy", "is inside")],
)
def test_unsuitable_url_is_refused(tmp_path, url, message):
    with pytest.raises(ConfigError, match=message):
        open_mirror(RunDirectory(tmp_path), url.format(tmp_path))


def test_advertised_address_is_published(run):
    run.directory.advertised.write_text("syncer.example")
    run.directory.write_address("0.0.0.0:29600")
    Uploader(Store(run.url), run.directory).announce()
    assert Path(run.url, "address").read_text() == "syncer.example:29600\n"
