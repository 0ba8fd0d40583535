"""Tests which ways of setting the learning rate are taken to follow the run."""

import pytest
from test_attached_loop import NUM_EPOCHS, Script, accelerator  # noqa: F401
from torch.optim.lr_scheduler import ExponentialLR

import hf_diloco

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
