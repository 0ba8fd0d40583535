import errno
import json
import resource
import shutil

import pytest
import torch

from hf_diloco.errors import DiLoCoError, DiLoCoWarning
from hf_diloco.storage import checkpoint as checkpoint_module
from hf_diloco.storage.checkpoint import (
    checkpoint_paths,
    latest_checkpoint,
    load_checkpoint,
    prune_checkpoints,
    replace_directory,
    save_checkpoint,
)
from hf_diloco.storage.files import NotWrittenError, lacks_room
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = pytest.mark.fast


def groups(value: float = 1.0):
    flat = torch.arange(20.0) * value
    return {
        "global": {"a.weight": flat[:8].view(2, 4), "b": flat[8:], "again": flat[8:]},
        "constants": {
            "mask": torch.tensor([True, False]),
            "step": torch.tensor(3),
            "half": torch.ones(3, dtype=torch.bfloat16),
            "none": torch.empty(0, 4),
        },
        "empty": {},
    }


META, FILES = {"note": [1, None]}, {"config.json": b"{}", "x.txt": b"\0"}


def save(directory, step, value=1.0):
    return save_checkpoint(directory, step, groups(value).items(), META, FILES)


def assert_whole(checkpoint, step, value=1.0):
    assert checkpoint.outer_step == step
    assert checkpoint.meta == META
    assert checkpoint.files == FILES
    for group, tensors in groups(value).items():
        loaded = checkpoint.load(group)
        assert loaded.keys() == tensors.keys()
        for name, tensor in tensors.items():
            found = loaded[name]
            assert found.dtype == tensor.dtype
            assert found.shape == tensor.shape
            assert torch.equal(found, tensor)


def test_save_and_load_round_trip(tmp_path):
    path = save(tmp_path, 123)
    assert path == tmp_path / "step-00000123"
    assert_whole(load_checkpoint(path), 123)
    assert [item.name for item in tmp_path.iterdir()] == ["step-00000123"]


def test_latest_checkpoint_has_the_highest_step(tmp_path):
    assert latest_checkpoint(tmp_path / "missing") is None
    for step in (5, 123456789, 40):
        save(tmp_path, step, value=step)
    assert_whole(latest_checkpoint(tmp_path), 123456789, value=123456789)
    assert [path.name for path in checkpoint_paths(tmp_path)] == ["step-00000005", "step-00000040", "step-123456789"]


def test_unrelated_directories_are_ignored(tmp_path):
    for step in (5, 123456789):
        save(tmp_path, step)
    copy = shutil.copytree(tmp_path / "step-00000005", tmp_path / "step-00000005.bak")
    prune_checkpoints(tmp_path, 1)
    assert copy.exists()
    assert [path.name for path in checkpoint_paths(tmp_path)] == ["step-123456789"]


def test_saving_same_step_overwrites_checkpoint(tmp_path):
    save(tmp_path, 7, value=1)
    save(tmp_path, 7, value=2)
    assert_whole(latest_checkpoint(tmp_path), 7, value=2)
    assert len(list(tmp_path.iterdir())) == 1


@pytest.mark.parametrize("name", ["global.safetensors", "constants.safetensors", "files/config.json"])
@pytest.mark.parametrize("damage", ["flip", "cut", "remove"])
def test_damaged_checkpoint_falls_back_to_the_previous(tmp_path, name, damage):
    save(tmp_path, 1)
    file = save(tmp_path, 2) / name
    content = bytearray(file.read_bytes())
    content[-1] ^= 1
    if damage == "flip":
        file.write_bytes(content)
    elif damage == "cut":
        file.write_bytes(content[:-1])
    else:
        file.unlink()
    with pytest.raises(DiLoCoError, match=name):
        load_checkpoint(tmp_path / "step-00000002")
    with pytest.warns(DiLoCoWarning, match=name):
        assert_whole(latest_checkpoint(tmp_path), 1)


def test_misnamed_checkpoint_is_skipped(tmp_path):
    save(tmp_path, 1)
    save(tmp_path, 2).rename(tmp_path / "step-00000007")
    with pytest.warns(DiLoCoWarning, match="step-00000007 holds the checkpoint of step 2"):
        assert_whole(latest_checkpoint(tmp_path), 1)


@pytest.mark.parametrize("index", [None, "", "[]", "{}", '{"format": 99, "outer_step": 1, "files": {}, "meta": {}}'])
def test_corrupt_index_is_reported(tmp_path, index):
    file = save(tmp_path, 2) / "checkpoint.json"
    file.unlink() if index is None else file.write_text(index)
    with pytest.raises(DiLoCoError, match=r"checkpoint\.json"):
        load_checkpoint(tmp_path / "step-00000002")
    with pytest.raises(DiLoCoError, match=r"no complete checkpoint.*new run in another --run-dir"):
        latest_checkpoint(tmp_path)  # no warning, because there is no earlier checkpoint to fall back to


def test_unwritable_directory_is_an_error(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(DiLoCoError, match="could not be written"):
        save(tmp_path / "file", 1)


def test_full_disk_keeps_the_previous_checkpoint(tmp_path):
    save(tmp_path, 1)
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    big = [("global", {"a": torch.zeros(1_000_000)})]
    resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, hard))  # a write beyond it fails, as on a full disk
    try:
        for step in (1, 2):
            with pytest.raises(DiLoCoError, match="could not be written"):
                save_checkpoint(tmp_path, step, big, {}, {})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert [path.name for path in tmp_path.iterdir()] == ["step-00000001"]
    assert_whole(latest_checkpoint(tmp_path), 1)


def test_partial_checkpoints_are_cleaned_up_after_crash(tmp_path):
    save(tmp_path, 1)
    (tmp_path / ".step-00000002.99").mkdir()
    (tmp_path / "step-00000001").rename(tmp_path / ".step-00000001.old.99")  # killed between the two moves
    save(tmp_path, 3)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step-00000001", "step-00000003"]
    assert_whole(load_checkpoint(tmp_path / "step-00000001"), 1)


def test_only_checkpoint_survives_a_crash_while_its_step_is_saved_again(tmp_path):
    directory = RunDirectory(tmp_path)
    save(directory.checkpoints, 1)
    (directory.checkpoints / "step-00000001").rename(directory.checkpoints / ".step-00000001.old.99")
    with directory:
        assert_whole(latest_checkpoint(directory.checkpoints), 1)


def test_partly_deleted_checkpoint_does_not_come_back(tmp_path, monkeypatch):
    save(tmp_path, 1)
    save(tmp_path, 2)
    with monkeypatch.context() as patch:
        patch.setattr(shutil, "rmtree", lambda path: (path / "checkpoint.json").unlink())  # killed after one file
        prune_checkpoints(tmp_path, 1)
    save(tmp_path, 3)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step-00000002", "step-00000003"]


@pytest.mark.parametrize("name", ["../x", "a/b", "", ".", "..", ".hidden", "a\\b", "/etc/passwd", "x" * 300])
def test_path_traversal_is_rejected(tmp_path, name):
    with pytest.raises(DiLoCoError, match="plain file name"):
        save_checkpoint(tmp_path, 1, [], {}, {name: b""})
    with pytest.raises(DiLoCoError, match="plain file name"):
        save_checkpoint(tmp_path, 1, [(name, {})], {}, {})


def test_checkpoint_metadata_is_readable_json(tmp_path):
    index = json.loads((save(tmp_path, 2) / "checkpoint.json").read_text())
    assert index["outer_step"] == 2
    assert set(index["files"]["global.safetensors"]) == {"sha256", "size_bytes"}


def test_old_checkpoints_are_pruned(tmp_path):
    for step in (1, 2, 3, 4):
        save(tmp_path, step, value=step)
    prune_checkpoints(tmp_path, keep=2)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["step-00000003", "step-00000004"]
    assert_whole(latest_checkpoint(tmp_path), 4, value=4)


def test_unchanged_files_are_not_rewritten(tmp_path):
    first = save(tmp_path, 1)
    changing = [(name, tensors) for name, tensors in groups().items() if name != "constants"]
    second = save_checkpoint(
        tmp_path,
        2,
        changing,
        {"note": [1, None]},
        {"config.json": b"{}", "x.txt": b"\0"},
        unchanged={"constants": first},
    )
    assert (second / "constants.safetensors").samefile(first / "constants.safetensors")
    prune_checkpoints(tmp_path, keep=1)
    assert_whole(latest_checkpoint(tmp_path), 2)


def directory_with(path, name):
    path.mkdir()
    (path / name).touch()
    return path


def test_replacement_can_be_repeated_after_its_last_sync_has_failed(tmp_path, monkeypatch):
    target = directory_with(tmp_path / "model", "first")

    def flush(path):
        if path == tmp_path:
            raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint_module, "flush", flush)
        with pytest.raises(OSError, match="No space left"):
            replace_directory(directory_with(tmp_path / "new", "second"), target)
    replace_directory(directory_with(tmp_path / "new", "third"), target)
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["model", "third"]


def test_replacement_of_a_link_leaves_its_destination_alone(tmp_path):
    (tmp_path / "model").symlink_to(directory_with(tmp_path / "other", "users"))
    replace_directory(directory_with(tmp_path / "new", "weights"), tmp_path / "model")
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["model", "other", "users", "weights"]


def test_lack_of_room_is_recognized_inside_an_error_of_safetensors(tmp_path):
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1_000_000, limits[1]))
    try:
        with pytest.raises(NotWrittenError) as failure:
            save_checkpoint(tmp_path, 1, [("large", {"weight": torch.zeros(1_000_000)})], META, {})
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert lacks_room(failure.value)
