"""Tests that people read and type the recipe's steps, even if a learner takes more or fewer steps itself."""

import pytest
from test_distributed_data import batches, learner, table
from trainers import adapter
from transformers import TrainerCallback

from hf_diloco.cli.commands.export import export
from hf_diloco.errors import LearnerRefusedError
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.syncer.monitoring.formatting import evaluation_line, steps

pytestmark = pytest.mark.fast


@pytest.fixture(autouse=True)
def whole_batches(monkeypatch):
    monkeypatch.setenv("HF_DILOCO_DIVIDE_BATCH", "off")


class Events(TrainerCallback):
    """Records the steps of the recipe at which Trainer evaluates and saves."""

    def __init__(self, trainer):
        self.evaluated, self.saved = [], []
        self._adapter = adapter(trainer)

    def on_evaluate(self, *args, **kwargs):
        self.evaluated.append(self._adapter.member.position.run_step)

    def on_save(self, *args, **kwargs):
        self.saved.append(self._adapter.member.position.run_step)


@pytest.mark.filterwarnings("ignore:.*the recipe's batch is")
@pytest.mark.parametrize(("batch_size", "num_own_steps"), [(2, 20), (8, 80)])
def test_trainer_evaluates_and_saves_at_the_steps_of_the_recipe(run, batch_size, num_own_steps):
    run = run(recipe_batch_size=batch_size)
    intervals = {"eval_strategy": "steps", "eval_steps": 24, "save_strategy": "steps", "save_steps": 0.6}
    trainer = learner(run, 0, table(200), max_steps=40, **intervals)
    trainer.add_callback(events := Events(trainer))
    run.train(trainer)
    assert len(batches(trainer)) == num_own_steps
    assert events.evaluated == events.saved == pytest.approx([24, 40], abs=1)


@pytest.mark.filterwarnings("ignore:.*the recipe's batch is")
@pytest.mark.parametrize("batch_size", [2, 8])
def test_save_every_counts_the_steps_of_the_recipe(run, batch_size):
    run = run(recipe_batch_size=batch_size, save_every=24)
    trainer = learner(run, 0, table(200), max_steps=40)
    trainer.add_callback(events := Events(trainer))
    run.train(trainer)
    assert events.saved == pytest.approx([24], abs=1)


def test_status_and_commands_count_the_steps_of_the_recipe(run, tmp_path, capsys):
    first = run(recipe_learners=2, eval_every=12)
    first.train(trainer := first.trainer(0, max_steps=20))
    status, final = first.directory.load_status(), latest_run(first.directory)
    assert (steps(status), final.step, trainer.state.global_step) == ("step 20 of 20", 20, 20)
    assert min(status.step_scale.step(outer_step) for outer_step, _ in status.evaluations) >= 12 - 3
    assert int(evaluation_line(status).rpartition("at step ")[2]) <= 22

    export(first.directory.path, tmp_path / "exported", checkpoint=20)
    assert "at step 20 " in capsys.readouterr().out
    again = run(recipe_learners=2, go_back_to=20)
    assert again.syncer._resumption.saved.digests == final.digests


@pytest.mark.parametrize("length", [{"max_steps": 20}, {"max_steps": -1, "num_train_epochs": 1}], ids=str)
def test_export_writes_the_same_card_as_the_run(run, tmp_path, length):
    run = run(recipe_learners=2, eval_every=12)
    run.train(run.trainer(0, **length))
    export(run.directory.path, tmp_path / "exported")
    card = (run.directory.model / "README.md").read_text()
    num_steps = run.directory.load_status().recipe_total_steps
    assert f"- steps: {num_steps} of {num_steps}\n" in card
    assert "- held-out loss of this model: " in card
    assert (tmp_path / "exported" / "README.md").read_text() == card


def test_total_steps_lengthens_a_run_without_an_edit_of_its_script(run):
    arguments = {"max_steps": 10, "warmup_steps": 4, "save_strategy": "steps", "save_steps": 10}
    first = run()
    first.train(learner(first, 0, table(200), **arguments))
    second = run(may_extend=True, total_steps=40)
    second.thread.start()
    with pytest.raises(LearnerRefusedError, match="Set max_steps=40"):
        learner(second, 0, table(200), max_steps=8).train()
    trainer = learner(second, 0, table(200), **arguments)
    trainer.train(resume_from_checkpoint=True)
    assert len(batches(trainer)) == 30
    rates = trainer.recorder.rates
    assert rates == sorted(rates, reverse=True), "the warm-up is not repeated"
    assert rates[:-1] == pytest.approx([1e-3 * (40 - step) / 36 for step in range(11, 40)], abs=1e-3 / 4)
