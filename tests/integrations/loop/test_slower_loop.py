"""Tests for a loop that has steps left when the others have completed the recipe."""

import copy
import json
from types import SimpleNamespace

import pytest
from safetensors.torch import load_file
from test_attached_loop import NUM_EPOCHS, PER_EPOCH, Script, accelerator  # noqa: F401
from torch.optim.swa_utils import AveragedModel

from hf_diloco.integrations.loop import after_run, attached
from hf_diloco.protocol.length import Unit

pytestmark = pytest.mark.fast

NUM_STEPS = NUM_EPOCHS * PER_EPOCH
NUM_TRAINED = 13
WARNING = "the run was complete before this learner got there"


@pytest.fixture
def script(run, scripted, accelerator, monkeypatch):  # noqa: F811
    monkeypatch.setattr(scripted, "unit", Unit.RECIPE_STEPS)
    monkeypatch.setattr(scripted, "ends_at", NUM_TRAINED)
    return Script(accelerator(run(), length={"total_steps": NUM_STEPS}))


def train_and_exit(script, after_step=lambda: None):
    """Run the loop, and end as a script does that was not started by hf-diloco."""
    for _ in range(NUM_EPOCHS):
        for batch in script.loader:
            script.train_on(batch)
            after_step()
    attached.loop_of(script.accelerator)._at_exit()


@pytest.fixture(autouse=True)
def without_earlier_exception(monkeypatch):
    monkeypatch.delattr("sys.last_value", raising=False)


@pytest.mark.parametrize("num_trained", [NUM_TRAINED, 2])
def test_loop_reaches_its_last_step_with_the_final_model(script, scripted, capsys, num_trained):
    scripted.ends_at = num_trained
    script.reference = copy.deepcopy(script.model)
    train_and_exit(script)
    assert len(script.rates) == NUM_STEPS
    assert all((parameter == 0.25).all() for parameter in script.model.parameters())
    assert WARNING not in capsys.readouterr().err


def test_loop_with_an_average_reaches_its_last_save(script, tmp_path):
    average = AveragedModel(script.model)

    def after_step():
        average.update_parameters(script.model)
        if len(script.rates) in (4, NUM_STEPS):
            script.accelerator.save_model(script.model, tmp_path / "out")

    train_and_exit(script, after_step)
    assert average.n_averaged == NUM_STEPS
    assert (load_file(tmp_path / "out" / "model.safetensors")["0.weight"] == 0.25).all()


@pytest.mark.parametrize("step_seconds", [60, 0.5])
def test_restarted_loop_reaches_its_last_step_and_announces_a_long_wait(
    script, scripted, monkeypatch, capsys, step_seconds
):
    monkeypatch.setattr(scripted, "starts_at", NUM_TRAINED - 1)
    monkeypatch.setattr(after_run, "time", SimpleNamespace(monotonic=lambda: len(script.rates) * step_seconds))
    train_and_exit(script)
    assert len(script.rates) == NUM_STEPS
    assert all((parameter == 0.25).all() for parameter in script.model.parameters())
    printed = capsys.readouterr().err
    assert WARNING not in printed
    # The loop trains one step, and takes two more to measure their time.
    for text in "15 steps left, which take about 0:15:00", "already saved", "resume from a checkpoint":
        assert printed.count(text) == (step_seconds == 60)


@pytest.mark.parametrize(
    ("names", "earlier_steps", "kept"),
    [
        (["step_6", "step_12", "step_18"], [6, 12, 18], ["step_6", "step_12"]),
        (["6/state", "12/state", "18/state"], [6, 12], ["6/state", "12/state"]),
        (["epoch_0", "epoch_1", "epoch_2"], [7, 14], ["epoch_0", "epoch_1"]),
        (["latest", "latest", "latest"], [6], []),
        (["gpt2"], [12], []),
    ],
)
def test_idle_steps_keep_earlier_checkpoints(script, scripted, tmp_path, names, earlier_steps, kept):
    def save():
        if name := name_at.get(len(script.rates)):
            assert script.accelerator.save_state(tmp_path / name) == tmp_path / name

    name_at = dict(zip((6, 12, 18), names, strict=False))
    for name, step in zip(names, earlier_steps, strict=False):
        (tmp_path / name / "learner-0-state").mkdir(parents=True)
        (tmp_path / name / "learner-0-state/hf_diloco.json").write_text(json.dumps({"num_updates": step}))
    scripted.ends_at = 2
    train_and_exit(script, save)
    assert [name for name in names if not (tmp_path / name / "learner-0-state/model.safetensors").exists()] == kept
