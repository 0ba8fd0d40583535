"""Tests that the user's own files in output_dir are visible to the script and are never lost."""

import os
from pathlib import Path

import pytest
from test_outputs import lora
from trainers import make_trainer, plugin
from transformers import TrainingArguments

from hf_diloco import DiLoCoCallback
from hf_diloco.integrations.trainer.saving.directories import use_learner_directory
from hf_diloco.integrations.trainer.saving.user_files import link_user_files
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = [pytest.mark.fast, pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing`:FutureWarning")]


def write_old(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    os.utime(path, (1, 1))


@pytest.mark.parametrize("name", ["results.csv", "logs/results.csv", "history.pt", "final/results.csv"])
def test_user_file_can_be_appended_to_before_training(tmp_path, scripted, name):
    write_old(tmp_path / "out" / name, "old\n")
    write_old(tmp_path / "out" / "run" / "token", "secret")
    write_old(tmp_path / "out" / "final" / "config.json", "{}")
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()))
    with Path(trainer.args.output_dir, name).open("a") as file:
        file.write("new\n")
    trainer.train()
    trainer.save_model()
    assert (tmp_path / "out" / name).read_text() == "old\nnew\n"
    assert not Path(trainer.args.output_dir, "run").exists()


@pytest.mark.parametrize("name", [".history", "all_results.json", "run/notes.txt"])
def test_replaced_file_that_was_not_linked_is_backed_up_once(tmp_path, scripted, name):
    shared = tmp_path / "out"
    write_old(shared / name, "old")
    write_old(shared / "run" / "token", "secret")
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()))
    trainer.train()
    own = Path(trainer.args.output_dir, name)
    own.parent.mkdir(exist_ok=True)
    for text in ("first", "second"):
        own.write_text(text)
        trainer.save_model()
    assert (shared / name).read_text() == "second"
    assert [path.read_text() for path in shared.rglob("*.bak")] == ["old"]


def test_save_does_not_write_through_a_link_to_an_earlier_model(tmp_path, scripted):
    earlier = [tmp_path / "out" / name for name in ("model.safetensors", "config.json", "final/model.safetensors")]
    for path in [*earlier, tmp_path / "out" / "final" / "config.json"]:
        write_old(path, "old")
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()))
    for name in ("", "final"):
        trainer.save_model(Path(trainer.args.output_dir, name))
    assert [path.read_text() for path in earlier] == ["old"] * 3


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


def test_secrets_are_not_linked_into_the_learner_directory(tmp_path):
    directory = RunDirectory(tmp_path)
    (tmp_path / "renamed.txt").write_text(directory.read_or_make_token())
    (tmp_path / "notes.txt").write_text("kept")
    link_user_files(learner_arguments(tmp_path))
    copied = set(os.listdir(tmp_path / "learner-0"))
    assert "notes.txt" in copied
    assert not copied & {"token", "certificate.pem", "renamed.txt"}


def test_user_files_are_copied_without_symbolic_links(tmp_path, monkeypatch):
    def fail(*_):
        raise PermissionError("symbolic links are not supported")

    monkeypatch.setattr(Path, "symlink_to", fail)
    (tmp_path / "notes.txt").write_text("kept")
    link_user_files(learner_arguments(tmp_path))
    assert (tmp_path / "learner-0" / "notes.txt").read_text() == "kept"


def test_file_written_to_the_learner_directory_is_published(tmp_path, scripted):
    write_old(tmp_path / "out" / "notes.txt", "old")
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()))
    trainer.train()
    own = Path(trainer.args.output_dir)
    for name in ("notes.tmp", "predictions.txt"):
        (own / name).write_text("new")
    (own / "notes.tmp").replace(own / "notes.txt")  # replaces the link
    trainer.save_state()
    assert [path.read_text() for path in own.parent.glob("*.txt")] == ["new", "new"]
