"""Tests that what learners leave in ``output_dir`` does not block a script which requires an empty one."""

import ast
import importlib.util
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import test_distributed_data
from transformers import TrainingArguments, trainer_utils

from hf_diloco.integrations.shared.position import GONE_BACK
from hf_diloco.integrations.trainer.saving import directories, empty_check, user_files
from hf_diloco.integrations.trainer.saving.directories import redirect_get_last_checkpoint, use_learner_directory
from hf_diloco.integrations.trainer.saving.user_files import claim_directory, result_files

pytestmark = pytest.mark.fast

CHECK = """
import os
from transformers.trainer_utils import get_last_checkpoint

def check(args):
    last_checkpoint = get_last_checkpoint(args.output_dir)
    if last_checkpoint is None and len(os.listdir(args.output_dir)) > 0:
        raise ValueError(f"Output directory ({args.output_dir}) already exists and is not empty.")
"""


@pytest.fixture
def learner(monkeypatch):
    monkeypatch.setenv("HF_DILOCO_SYNCER", "localhost:29600")
    monkeypatch.setenv("HF_DILOCO_LEARNER_ID", "0")
    redirect_get_last_checkpoint(trainer_utils)


@pytest.fixture
def is_refused(learner, monkeypatch, tmp_path_factory):
    """Return the check of Transformers 4's examples, as learner 0 runs it."""
    path = tmp_path_factory.mktemp("script") / "script.py"
    path.write_text(CHECK)
    spec = importlib.util.spec_from_file_location("script", path)
    script = importlib.util.module_from_spec(spec)
    monkeypatch.setitem(sys.modules, "script", script)
    spec.loader.exec_module(script)

    def is_refused(args):
        try:
            script.check(args)
        except ValueError:
            return True
        return False

    return is_refused


@pytest.mark.parametrize(
    ("test", "is_check"),
    [
        ("os.path.exists(out) and os.listdir(out) and not overwrite", True),
        ("checkpoint is None and len(os.listdir(out)) != 0", True),
        ("any(Path(out).iterdir())", True),
        ("not os.listdir(data)", False),
        ("len(os.listdir(data)) == 0", False),
        ("'train.txt' not in os.listdir(data)", False),
    ],
)
def test_refusal_of_missing_data_is_no_check_for_an_empty_directory(monkeypatch, test, is_check):
    monkeypatch.setattr("__main__.__file__", "train.py", raising=False)
    monkeypatch.setattr(empty_check, "tree_of", lambda module: ast.parse(f"if {test}: raise ValueError"))
    assert empty_check.requires_empty_directory() == is_check


def arguments(out, *names):
    for name in names:
        (out / name).parent.mkdir(parents=True, exist_ok=True)
        if name.endswith("/"):
            (out / name).mkdir()
        else:
            (out / name).write_text("")
    return TrainingArguments(str(out), use_cpu=True, report_to="none")


def contents(out):
    return {str(path.relative_to(out)) for path in out.rglob("*")}


@pytest.mark.parametrize(
    "names",
    [
        ["learner-0/"],
        ["learner-1/"],
        ["learner-0/runs/today/events", "learner-0/log.txt", "learner-0/checkpoint-5/model.safetensors"],
        ["learner-0/", "learner-1/checkpoint-5/trainer_state.json", "best/config.json", "logs/learner-1/events"],
    ],
)
def test_files_of_learners_neither_block_a_restart_nor_get_lost(tmp_path, is_refused, names):
    args = arguments(tmp_path / "out", *names)
    before = contents(tmp_path / "out")
    assert not is_refused(args)
    assert args.hub_model_id == "out"
    use_learner_directory(args, 0)
    assert (args.output_dir, args.run_name) == (str(tmp_path / "out/learner-0"), "out-learner-0")
    assert contents(tmp_path / "out") == before | {"learner-0"}


def test_files_return_after_a_process_has_died_before_creating_its_trainer(tmp_path, is_refused, monkeypatch):
    assert not is_refused(arguments(tmp_path, "learner-0/log.txt"))
    monkeypatch.setattr(directories, "_cleared", set())
    args = arguments(tmp_path)
    assert not is_refused(args)
    use_learner_directory(args, 0)
    assert contents(tmp_path) == {"learner-0", "learner-0/log.txt"}


@pytest.mark.parametrize(("first_run", "is_kept_apart"), [("same", False), ("other", True), (None, False)])
def test_files_of_another_run_are_kept_apart(tmp_path, is_refused, caplog, first_run, is_kept_apart):
    first = arguments(tmp_path, "learner-0/weights.pt", "learner-0/log", "best/model.safetensors")
    own = tmp_path / "learner-0"
    use_learner_directory(first, 0)
    if first_run is not None:  # Release 0.13 did not mark the directory.
        claim_directory(first, first_run)
    assert set(result_files(own)) == {Path("weights.pt"), Path("log")}
    directories._assigned.discard(own)

    second = arguments(tmp_path)
    assert not is_refused(second)
    (own / "log").write_text("second")
    use_learner_directory(second, 0)
    claim_directory(second, "same")
    kept = {path.name for path in own.glob(f"{GONE_BACK}/*/**/*") if path.is_file()}
    assert kept == ({"weights.pt", "log", "model.safetensors"} if is_kept_apart else set())
    assert (own / "weights.pt").exists() != is_kept_apart
    assert ("held the files of another run" in caplog.text) == is_kept_apart
    assert (own / "log").read_text() == "second"
    assert directories.run_marker(own).read_text() == "same"


def test_trainer_marks_its_directory_when_it_joins(run, monkeypatch):
    monkeypatch.setattr(user_files, "requires_empty_directory", lambda: True)
    run = run()
    trainer = test_distributed_data.learner(run, 0, test_distributed_data.table(8), max_steps=2)
    run.train(trainer)
    own = Path(trainer.args.output_dir)
    (run_id,) = run.path.rglob("run-id")
    assert directories.run_marker(own).read_text() == run_id.read_text().strip()


def test_marked_directory_is_still_empty_for_the_script(tmp_path, is_refused):
    args = arguments(tmp_path)
    use_learner_directory(args, 0)
    claim_directory(args, "run")
    assert contents(tmp_path) == {"learner-0", ".learner-0-run"}
    assert not is_refused(args)


def test_directory_is_marked_only_for_a_script_with_the_check(tmp_path):
    use_learner_directory(args := arguments(tmp_path), 0)
    claim_directory(args, "run")
    assert contents(tmp_path) == {"learner-0"}


@pytest.mark.parametrize("names", [["learner-0/"], ["learner-0/", ".learner-0-run"]])
def test_empty_directory_is_removed_for_a_script_that_checks_a_plain_path(tmp_path, is_refused, names):
    arguments(tmp_path, *names)
    assert not is_refused(SimpleNamespace(output_dir=tmp_path))


@pytest.mark.parametrize("name", ["model.safetensors", "data/train.csv", "empty/"])
def test_files_of_the_user_still_block_the_script(tmp_path, is_refused, name):
    args = arguments(tmp_path, "learner-0/log.txt", name)
    before = contents(tmp_path)
    assert is_refused(args)
    assert (Path(args.output_dir), contents(tmp_path)) == (tmp_path, before)


def test_directory_of_an_existing_trainer_stays(tmp_path, is_refused):
    use_learner_directory(arguments(tmp_path), 0)
    assert is_refused(SimpleNamespace(output_dir=tmp_path))
    assert contents(tmp_path) == {"learner-0"}


def test_script_without_the_check_keeps_its_output_dir(tmp_path, learner):
    args = arguments(tmp_path, "learner-0/log.txt", "learner-1/", "best/score.json")
    before = contents(tmp_path)
    assert trainer_utils.get_last_checkpoint(args.output_dir) is None
    assert (Path(args.output_dir), contents(tmp_path)) == (tmp_path, before)


def test_nothing_is_hidden_outside_a_run(tmp_path, is_refused, monkeypatch):
    monkeypatch.delenv("HF_DILOCO_SYNCER")
    assert is_refused(arguments(tmp_path, "learner-0/"))
