"""Tests which ways of setting the learning rate are taken to follow the run."""

from types import SimpleNamespace

import pytest
from support.run_positions import position_at
from test_attached_loop import NUM_EPOCHS, Script, accelerator  # noqa: F401
from torch.optim.lr_scheduler import ExponentialLR

import hf_diloco
from hf_diloco.learner.optimizer.script_rate import ScriptRate
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.schedule import Schedule

pytestmark = pytest.mark.fast

WARNS = {
    "constant": False,
    "scheduler": False,
    "scheduler with several steps per batch": False,
    "recipe_step": False,
    "by hand": True,
    "scheduler that is overwritten by hand": True,
    "per epoch": True,
}


@pytest.mark.parametrize(("progress", "expected"), [(0.995, 199), (1.0, 200), (1.01, 200)])
def test_recipe_step_ends_at_the_length_of_the_run(monkeypatch, progress, expected):
    schedule = Schedule(progress=progress, recipe_steps=200)
    learner = SimpleNamespace(schedule=schedule, script_rate=ScriptRate())
    member = SimpleNamespace(learner=learner, position=position_at(schedule, unit=Unit.RECIPE_STEPS, length=200))
    monkeypatch.setattr("hf_diloco.integrations.shared.recipe_step.current_membership", lambda: member)
    assert hf_diloco.recipe_step(0) == expected


@pytest.mark.parametrize("way", WARNS)
def test_loop_is_warned_only_if_its_rate_follows_its_own_count(run, accelerator, caplog, way):  # noqa: F811
    script = Script(accelerator(run(), length={"total_steps": 16}), lambda optimizer: ExponentialLR(optimizer, 0.9))
    step_scheduler = script.scheduler.step
    if not way.startswith("scheduler"):
        script.scheduler.step = lambda: None
    for _ in range(NUM_EPOCHS):
        for batch in script.loader:
            step = len(script.rates)
            if way == "recipe_step":
                step = hf_diloco.recipe_step(step)
            if way.endswith(("by hand", "recipe_step")):
                script.optimizer.param_groups[0]["lr"] = 0.01 / (step + 1)
            for _ in range(4 if "several" in way else 1):
                script.train_on(batch)
        if way == "per epoch":
            step_scheduler()
    assert caplog.text.count("The learning rate changes without a scheduler") == WARNS[way]
