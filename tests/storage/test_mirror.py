"""Tests for uploading a run to a mirror and restoring it, with a crash at every point."""

import itertools
import json
import shutil
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
from made_up_run import MadeUpRun
from support.stored_runs import contents, unpack

from hf_diloco import SyncerConfig
from hf_diloco.cli.commands.reset import reset
from hf_diloco.errors import ConfigError, DiLoCoError
from hf_diloco.storage import tape_parts
from hf_diloco.storage.mirror import background
from hf_diloco.storage.mirror.ownership import MirrorTakenError, Owner, owner_path
from hf_diloco.storage.mirror.store import Store, checksum_of
from hf_diloco.storage.mirror.upload import Uploader
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.status_file import Status
from hf_diloco.storage.tape import read_tape
from hf_diloco.syncer.history.restore import open_mirror, restore_if_empty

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


def upload(run, store, directory=None, **options):
    directory = directory or run.directory
    saved = latest_run(directory)
    warnings = []
    uploader = Uploader(store, directory, warnings.append)
    uploader.upload(saved.checkpoint.path, saved.facts.outer_step, run.tape.size_bytes, **options)
    return warnings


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
    owner_path(RunDirectory(tmp_path / "older")).unlink()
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


@pytest.mark.parametrize("has_run", [True, False], ids=["restored", "new"])
def test_copy_made_before_the_first_upload_does_not_own_the_mirror(run, tmp_path, has_run):
    url, original = run.url if has_run else str(tmp_path / "unused"), RunDirectory(tmp_path / "original")
    restore_if_empty(original, url)
    copy = RunDirectory(shutil.copytree(original.path, tmp_path / "copy"))
    with pytest.raises(MirrorTakenError, match="is a copy of"):
        Uploader(Store(url), copy).announce()
    assert Uploader(Store(url), original).announce().generation


def test_copy_of_the_directory_writes_only_to_a_mirror_of_its_own(run, tmp_path):
    copy = RunDirectory(shutil.copytree(run.directory.path, tmp_path / "copy"))
    (tmp_path / "alias").symlink_to(run.url)
    before = contents(Path(run.url))
    for url in (run.url, str(tmp_path / "alias")):
        with pytest.raises(MirrorTakenError, match="is a copy of"):
            upload(run, Store(url), copy)
    assert upload(run, Store(str(tmp_path / "second")), copy) == []
    with pytest.raises(MirrorTakenError, match="diverged"):
        upload(run, Store(run.url), copy)
    assert contents(Path(run.url)) == before
    assert upload(run, Store(run.url)) == []


def test_remount_on_another_host_is_told_from_a_copy_at_the_same_path(run, tmp_path, monkeypatch):
    owner = Owner.load(run.directory)
    owner.location = owner.location._replace(host="previous-pod", inode=-1)
    owner.save(run.directory)
    assert upload(run, Store(run.url)) == []
    shutil.copytree(run.directory.path.rename(tmp_path / "original"), run.directory.path)
    monkeypatch.setattr("socket.gethostname", lambda: "another-node")
    with pytest.raises(MirrorTakenError, match="reset mirror-owner"):
        upload(run, Store(run.url))


def test_directory_keeps_its_mirror_when_it_is_rescheduled_renamed_or_declared_moved(run, tmp_path, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "another-node")
    assert upload(run, Store(run.url)) == []
    run.directory = RunDirectory(run.directory.path.rename(tmp_path / "renamed"))
    assert upload(run, Store(run.url)) == []
    run.directory = RunDirectory(shutil.copytree(run.directory.path, tmp_path / "moved"))
    reset("mirror-owner", run.directory.path)
    assert upload(run, Store(run.url)) == []
    assert restore(run, tmp_path / "new") == 18


@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_bytes(b"cut")])
def test_upload_repairs_files_that_were_lost(run, tmp_path, damage):
    for path in Path(run.url).glob("*/files/*"):
        damage(path)
    (warning,) = upload(run, Store(run.url))
    assert "uploaded again" in warning
    assert restore(run, tmp_path / "new") == 18


def test_upload_repairs_files_that_expire_while_it_runs(run, tmp_path):
    old = list(Path(run.url).glob("*/files/*"))
    upload(run, InterruptedStore(run.url, 1, lambda: [path.unlink() for path in old]))
    assert restore(run, tmp_path / "new") == 18


def test_restore_does_not_need_old_parts_of_the_tape(run, tmp_path):
    manifest = max(Path(run.url).glob("*/manifest-*"))
    oldest = next(sha for name, sha in json.loads(manifest.read_text())["files"].items() if name.startswith("tape/"))
    (manifest.parent / "files" / oldest).unlink()
    directory = RunDirectory(tmp_path / "new")
    assert restore_if_empty(directory, run.url) == 12
    state, _, num_lost = run.successor(directory)
    assert (max(state.versions).outer_step, num_lost) == (12, 0)


def test_failed_uploads_do_not_accumulate(run):
    class NoManifests(Store):
        def write(self, key, content):
            if "manifest" in key:
                raise DiLoCoError("connection reset")
            super().write(key, content)

    counts = set()
    for _ in range(3):
        run.state.published[0].add_(1)
        run.save()
        with pytest.raises(DiLoCoError, match="connection reset"):
            upload(run, NoManifests(run.url))
        counts.add(len(contents(Path(run.url))))
    assert len(counts) == 1


def test_denied_deletion_is_reported_and_the_copy_is_made(run, tmp_path, monkeypatch):
    def deny(*_):
        raise PermissionError("Access Denied")

    monkeypatch.setattr("fsspec.implementations.local.LocalFileSystem.rm_file", deny)
    (warning,) = upload(run, Store(run.url))
    assert "grows with every upload" in warning
    assert restore(run, tmp_path / "new") == 18


def test_unmounted_mirror_is_not_created_again(run, tmp_path):
    Path(run.url).rename(tmp_path / "unmounted")
    with pytest.raises(DiLoCoError, match="has disappeared"):
        upload(run, Store(run.url))
    assert not Path(run.url).exists()
    (tmp_path / "unmounted").rename(run.url)
    assert upload(run, Store(run.url)) == []


def write_files(directory, files):
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def mirrored_model(run):
    return {str(name): data.decode() for name, data in contents(Path(run.url, "model")).items()}


def test_model_is_replaced_only_by_a_newer_one_and_other_files_stay(run):
    others = {"notes.txt": "mine", "earlier/weights": "mine"}
    first = {"config.json": "first", "weights-1": "first", "pooling/config.json": "first"}
    write_files(Path(run.url, "model"), others)
    write_files(run.directory.model, first)
    upload(run, Store(run.url), is_finished=True)
    for move_away in ((run.directory.model / "weights-1").unlink, lambda: shutil.rmtree(run.directory.model)):
        move_away()
        upload(run, Store(run.url), is_finished=True)
        assert mirrored_model(run) == others | first

    run.save(step=30)  # the run is extended
    for _ in range(3):
        upload(run, Store(run.url))
    second = {"config.json": "later", "weights": "later"}
    write_files(run.directory.model, second)
    upload(run, Store(run.url), is_finished=True)
    assert mirrored_model(run) == others | second


def test_model_is_completed_after_a_kill_at_any_point(run, tmp_path):
    for _ in range(2):
        upload(run, Store(run.url))
    model = {"config.json": "config", "weights": "weights"}
    write_files(run.directory.model, model)
    for at in interruptions(run, tmp_path):
        try:
            upload(run, InterruptedStore(run.url, at, kill), is_finished=True)
            break
        except Killed:
            upload(run, Store(run.url), is_finished=True)
        assert mirrored_model(run) == model
    assert at >= 5


def test_model_of_the_user_is_not_overwritten(run, tmp_path):
    write_files(Path(run.url, "model"), {"config.json": "mine"})
    write_files(run.directory.model, {"config.json": "trained"})
    with pytest.raises(DiLoCoError, match="no manifest of this run names it"):
        upload(run, Store(run.url), is_finished=True)
    assert mirrored_model(run) == {"config.json": "mine"}
    assert restore(run, tmp_path / "restored") == 18
    write_files(tmp_path / "backup", {"model/config.json": "mine"})
    with pytest.raises(ConfigError, match="directory of its own"):
        restore_if_empty(RunDirectory(tmp_path / "new"), str(tmp_path / "backup"))


def test_pruning_spares_other_files_in_a_generation(run, tmp_path):
    (generation,) = Path(run.url).iterdir()
    write_files(generation, {"notes.txt": "mine", "files/notes.txt": "mine"})
    restore(run, tmp_path / "new")
    for _ in range(2):
        upload(run, Store(run.url), RunDirectory(tmp_path / "new"))
    assert list(contents(generation).values()) == [b"mine", b"mine"]


def test_mirror_that_never_worked_warns_and_ages_across_restarts(run, tmp_path, monkeypatch):
    (tmp_path / "file").write_text("not a directory")
    for now in (1000.0, 5000.0):
        clock = SimpleNamespace(time=lambda now=now: now, monotonic=lambda: 0.0)
        monkeypatch.setattr(background, "time", clock)
        monkeypatch.setattr("hf_diloco.storage.mirror.ownership.time", clock)
        mirror = background.Mirror(SyncerConfig(mirror=str(tmp_path / "file" / "mirror")), run.directory)
        assert "lacks the last checkpoint" in mirror.finish(is_finished=False)
        warnings = []
        for _ in range(2):
            mirror.poll(SimpleNamespace(warn=warnings.append))
        assert ["none has succeeded yet" in warning for warning in warnings] == [True]
        mirror.describe(status := Status())
        assert (status.mirror_step, status.mirror_age_seconds) == (None, now - 1000.0)


def test_request_that_hangs_is_reported(run, monkeypatch):
    answered, warnings = threading.Event(), []
    clock = SimpleNamespace(time=lambda: 0.0, monotonic=lambda: 0.0)
    monkeypatch.setattr(background, "time", clock)
    monkeypatch.setattr(Store, "names", lambda *args, names=Store.names: answered.wait() and names(*args))
    mirror = background.Mirror(SyncerConfig(mirror=run.url), run.directory)
    mirror.announce()
    clock.monotonic = lambda: 4000.0
    mirror.poll(SimpleNamespace(warn=warnings.append))
    answered.set()
    assert mirror.finish(is_finished=False) is None
    assert ["for over an hour" in warning for warning in warnings] == [True]


def test_abandoned_upload_is_an_error_in_the_status(run, monkeypatch):
    answered = threading.Event()
    monkeypatch.setattr(Store, "names", lambda *args, names=Store.names: answered.wait() and names(*args))
    mirror = background.Mirror(SyncerConfig(mirror=run.url), run.directory)
    mirror.announce()
    assert "lacks the last checkpoint" in mirror.finish(is_finished=False, gives_up=lambda: True)
    answered.set()
    mirror._thread.join()  # the success of an earlier job does not hide it
    mirror.describe(status := Status())
    assert status.mirror_error == "The upload was interrupted."


def test_mirror_of_release_0_4_is_restored_and_continued(tmp_path):
    unpack("aed0e0f", "mirror", tmp_path)
    url = str(tmp_path / "mirror")
    _, manifest = next(Store(url).manifests())
    tensors = {name: checksum for name, checksum in manifest.files.items() if name.endswith(".safetensors")}
    assert tensors
    for name in ("restored", "restored again"):
        directory = RunDirectory(tmp_path / name)
        assert restore_if_empty(directory, url) == manifest.outer_step > 0
        assert {name: checksum_of(directory.path / name) for name in tensors} == tensors
        assert background.Mirror(SyncerConfig(mirror=url), directory).finish(is_finished=False) is None
