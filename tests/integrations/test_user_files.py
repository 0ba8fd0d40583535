"""Tests that the user's own files in output_dir are visible to the script and are never lost."""

import os
from pathlib import Path

import pytest
from test_outputs import lora
from trainers import make_trainer, plugin
from transformers import TrainingArguments

from hf_diloco import DiLoCoCallback
from hf_diloco.integrations.trainer.directories import use_learner_directory
from hf_diloco.integrations.trainer.user_files import back_up, mirror
from hf_diloco.syncer.disk.run_directory import RunDirectory

pytestmark = [pytest.mark.fast, pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing`:FutureWarning")]


def write_old(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    os.utime(path, (1, 1))


@pytest.mark.parametrize("name", ["results.csv", "logs/results.csv"])
def test_user_file_can_be_appended_to_before_training(tmp_path, scripted, name):
    write_old(tmp_path / "out" / name, "old\n")
    write_old(tmp_path / "out" / "run" / "token", "secret")
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()))
    with Path(trainer.args.output_dir, name).open("a") as file:
        file.write("new\n")
    trainer.train()
    trainer.save_model()
    assert (tmp_path / "out" / name).read_text() == "old\nnew\n"
    assert not list(tmp_path.rglob("*.bak"))
    assert not Path(trainer.args.output_dir, "run").exists()


def test_user_file_that_was_not_mirrored_is_backed_up(tmp_path, scripted, monkeypatch):
    logs = tmp_path / "out" / "logs"
    write_old(logs / "results.csv", "old")
    monkeypatch.chdir(logs.parent)
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()))
    trainer.train()
    write_old(Path(trainer.args.output_dir, "logs", "results.csv"), "new")
    trainer.save_model()
    assert [path.read_text() for path in sorted(logs.glob("results.*"))] == ["new", "old"]


@pytest.mark.parametrize("place", ["out", "out/learner-2", "elsewhere"])
def test_peft_updates_existing_model_card(tmp_path, scripted, place):
    card = tmp_path / place.removesuffix("/learner-2") / "README.md"
    write_old(card, "---\nlicense: mit\n---\nMy text\n")
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), model=lora())
    trainer.train()
    trainer.model.save_pretrained(tmp_path / place)
    assert "My text" in card.read_text()
    assert "library_name: peft" in card.read_text()


def learner_arguments(shared):
    args = TrainingArguments(str(shared), use_cpu=True, report_to="none")
    use_learner_directory(args, 0)
    return args


def test_secrets_are_not_copied_to_the_learner_directory(tmp_path):
    directory = RunDirectory(tmp_path)
    (tmp_path / "renamed.txt").write_text(directory.read_or_make_token())
    (tmp_path / "notes.txt").write_text("kept")
    mirror(learner_arguments(tmp_path))
    copied = set(os.listdir(tmp_path / "learner-0"))
    assert "notes.txt" in copied
    assert not copied & {"token", "certificate.pem", "renamed.txt"}


@pytest.mark.parametrize("is_changed", [False, True])
def test_newer_original_replaces_only_an_unchanged_copy(tmp_path, is_changed):
    args, original, copy = learner_arguments(tmp_path), tmp_path / "train.log", tmp_path / "learner-0" / "train.log"
    original.write_text("first")
    mirror(args)
    now_ns = copy.stat().st_mtime_ns
    if is_changed:
        copy.write_text("own")
        os.utime(copy, ns=(now_ns + 10**9,) * 2)
    original.write_text("second")
    os.utime(original, ns=(now_ns + 2 * 10**9,) * 2)
    mirror(args)
    assert copy.read_text() == ("own" if is_changed else "second")


@pytest.mark.parametrize(("name", "num_backups"), [("history.pt", 1), ("run_config.json", 1), ("config.json", 0)])
def test_only_user_files_are_backed_up(tmp_path, name, num_backups):
    (tmp_path / "learner-0").mkdir()
    (tmp_path / name).write_text("old")
    (tmp_path / "learner-0" / name).write_text("new")
    back_up(tmp_path / "learner-0", [Path(name)])
    assert [path.read_text() for path in tmp_path.glob("*.bak")] == ["old"] * num_backups
