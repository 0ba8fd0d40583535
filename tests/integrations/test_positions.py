"""Tests that a Trainer's checkpoints hold the position of the run, also after a failure or a rollback."""

import json
import os
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from trainers import Recorder, make_trainer, plugin
from transformers import TrainerCallback
from transformers.integrations import TensorBoardCallback

from hf_diloco import DiLoCoCallback
from hf_diloco.errors import ConfigError, DiLoCoError, LearnerRefusedError
from hf_diloco.integrations.shared.position import GONE_BACK, keep_copy, keep_unmerged, start_position
from hf_diloco.protocol.ancestry import Ancestry, Fork
from hf_diloco.protocol.data_records import DataSpec

pytestmark = [pytest.mark.fast, pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing`:FutureWarning")]


@pytest.mark.parametrize(
    ("saved", "epoch_size", "drop_last", "expected"),
    [
        ({}, 22, False, 0),
        ({"global_step": 8, "position": 5}, 22, False, 5),
        ({"global_step": 8}, 22, False, 22 + 2 * 4),
        ({"global_step": 7, "num_ranks": 2}, 22, False, 2 * 22 + 8),
        ({"global_step": 5, "num_ranks": 2}, 20, True, 2 * 20 + 8),
        ({"global_step": 5, "num_ranks": 4}, None, False, 5 * 16),
        ({"global_step": 3, "epochs_done": 1.5}, 24, False, 36),
    ],
)
def test_position_of_checkpoint(saved, epoch_size, drop_last, expected):
    spec = DataSpec("", "stream" if epoch_size is None else "sequential", epoch_size, step_size=4)
    assert start_position(SimpleNamespace(spec=spec, batch_size=4, num_ranks=1, drop_last=drop_last), saved) == expected


def train(tmp_path, *callbacks, resume=None, **arguments):
    arguments = {"max_steps": 100, "save_strategy": "steps", "save_steps": 2, **arguments}
    trainer = make_trainer(tmp_path, DiLoCoCallback(plugin()), *callbacks, **arguments)
    trainer.train(resume_from_checkpoint=resume and str(tmp_path / "out" / "learner-2" / resume))
    return trainer


def test_new_run_starts_at_the_global_step_of_the_checkpoint(tmp_path, scripted):
    scripted.jumps = {2: 50, 3: 100}  # the others trained on while this learner was away
    train(tmp_path)
    scripted.jumps = {1: 100}
    train(tmp_path, recorder := Recorder(), resume="checkpoint-2")
    assert scripted.instances[-1].resumed_at == 50
    assert recorder.first_rate == pytest.approx(0.5e-3)


def test_checkpoint_of_earlier_release_keeps_its_position(tmp_path, scripted):
    scripted.ends_at = 2
    train(tmp_path)
    path = tmp_path / "out" / "learner-2" / "checkpoint-2" / "trainer_state.json"
    state = json.loads(path.read_text())
    state["stateful_callbacks"] |= {"hf-diloco data": {"from_step": 30}, "hf-diloco data progress": {"position": 12}}
    path.write_text(json.dumps(state))
    trainer = train(tmp_path, resume="checkpoint-2")
    assert scripted.instances[-1].resumed_at == 32
    assert trainer.state.stateful_callbacks["hf-diloco data"]["position"] == 12


def test_rejected_learner_saves_before_it_fails(tmp_path, scripted):
    def step(learner, *args, step=scripted.step, **kwargs):
        learner.has_failed = len(learner.tokens) == 2
        if learner.has_failed:
            raise LearnerRefusedError("evicted")
        return step(learner, *args, **kwargs)

    scripted.step, scripted.starts_at = step, 40
    with pytest.raises(LearnerRefusedError, match="evicted"):
        train(tmp_path, save_strategy="no")
    checkpoint = tmp_path / "out" / "learner-2" / "checkpoint-3"
    assert {"model.safetensors", "optimizer.pt"} <= set(os.listdir(checkpoint))
    saved = json.loads((checkpoint / "trainer_state.json").read_text())["stateful_callbacks"]["hf-diloco data"]
    assert saved["global_step"] == 42


@pytest.mark.parametrize("resume", [None, "checkpoint-6"])
def test_checkpoints_of_another_run_outlast_saving_and_rotation(tmp_path, scripted, resume):
    scripted.run_key, scripted.ends_at = "a/0/100", 6
    own = Path(train(tmp_path).args.output_dir)
    before = sorted(path.read_bytes() for path in own.glob("checkpoint-*/*"))
    scripted.run_key, scripted.ancestry, scripted.starts_at = "b/0/100", Ancestry("b"), 0
    train(tmp_path, resume=resume, save_total_limit=1)
    assert len(list(own.glob("checkpoint-*"))) == 1
    assert sorted(path.read_bytes() for path in own.glob(f"{GONE_BACK}/*/*")) == before


def test_checkpoint_of_another_run_that_cannot_be_set_aside_is_not_overwritten(tmp_path, scripted):
    scripted.run_key, scripted.ends_at = "a/0/100", 2
    own = Path(train(tmp_path).args.output_dir)
    (own / GONE_BACK).touch()  # A file takes the place of the directory.
    scripted.run_key, scripted.ancestry, scripted.starts_at = "b/0/100", Ancestry("b"), 0
    with pytest.raises(DiLoCoError, match=r"checkpoint-2 is not part of this run.* Move it elsewhere"):
        train(tmp_path)
    (own / "checkpoint-2").rename(tmp_path / "elsewhere")
    assert train(tmp_path).state.global_step == 2


@pytest.mark.parametrize("saved_by", ["learner-2", "learner-0"], ids=["same id", "other id"])
def test_branch_needs_its_own_output_directory(tmp_path, scripted, saved_by):
    scripted.run_key, scripted.ends_at = "a/0/100", 2
    Path(train(tmp_path).args.output_dir).rename(tmp_path / "out" / saved_by)
    scripted.ancestry = Ancestry("b", (Fork("branch", "a", 2, 2),))
    with pytest.raises(ConfigError, match=r"checkpoint-2 belongs to the run .* their own output directory") as refusal:
        train(tmp_path)
    assert refusal.value.exit_code == 78


@pytest.mark.parametrize(("kind", "starts_at"), [("rollback", 2), ("rollback", 7), ("restore", 2)])
def test_rollback_sets_newer_checkpoints_aside(tmp_path, scripted, kind, starts_at):
    class SeesOptimizer(TrainerCallback):
        def on_train_begin(self, args, state, control, optimizer=None, **kwargs):
            self.has_state = bool(optimizer.state)

    scripted.run_key, scripted.ends_at = "a/0/100", 6
    train(tmp_path)
    is_rollback, scripted.ancestry = kind == "rollback", Ancestry("a", (Fork(kind, "a", 2, 1),))
    scripted.starts_at, scripted.ends_at = starts_at, starts_at + 1
    own = Path(train(tmp_path, seen := SeesOptimizer(), resume="checkpoint-6", save_strategy="no").args.output_dir)
    assert sorted(path.name[-1] for path in own.glob("checkpoint-*")) == (["2"] if is_rollback else ["2", "4", "6"])
    assert len(list(own.glob(f"{GONE_BACK}/*/optimizer.pt"))) == 2 * is_rollback
    assert seen.has_state != is_rollback


def test_learners_do_not_share_a_fixed_tracker_run(tmp_path, scripted, monkeypatch):
    monkeypatch.setenv("WANDB_RUN_ID", "fixed")
    monkeypatch.setenv("TENSORBOARD_LOGGING_DIR", str(tmp_path / "logs"))
    # The trackers of `report_to` start before the script's callbacks.
    for callbacks, report_to in (([], "tensorboard"), ([TensorBoardCallback()], "none")):
        train(tmp_path, *callbacks, report_to=report_to, max_steps=1, save_strategy="no")
    assert os.environ["WANDB_RUN_ID"] == "fixed-learner-2"
    assert {path.parent for path in tmp_path.rglob("events.out.*")} == {tmp_path / "logs" / "learner-2"}


@pytest.mark.parametrize("keep", [keep_unmerged, partial(keep_copy, is_resumed=True)])
def test_kept_checkpoint_outlasts_a_save_under_the_same_name(tmp_path, keep):
    weights = tmp_path / "checkpoint-20" / "weights"
    weights.parent.mkdir()
    weights.write_text("the only copy")
    keep(weights.parent, {"run_key": "other/0/1"})
    weights.write_text("the global model")
    assert [path.read_text() for path in tmp_path.glob(f"{GONE_BACK}/*/weights")] == ["the only copy"]
