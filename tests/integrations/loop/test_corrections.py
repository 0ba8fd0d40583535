"""Tests that the saved model has the last correction of a loop that clips or masks its weights."""

from functools import partial

import pytest
import torch
from safetensors.torch import load_file
from support.children import DEADLINE_SECONDS
from test_attached_loop import NUM_EPOCHS, Script, accelerator, break_at_last_step, epochs, own_iterator
from torch.optim.lr_scheduler import LambdaLR

from hf_diloco import DiLoCo, DiLoCoPlugin
from hf_diloco.errors import DiLoCoWarning, IncompleteResultError, UnsupportedError
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.reporting_link import ReportingLink
from hf_diloco.processes.target import NOT_ATTACHABLE

__all__ = ["accelerator"]

pytestmark = pytest.mark.fast

BOUND = 0.1


class Clips(Script):
    first_clipped_step = 1

    def train_on(self, batch):
        super().train_on(batch)
        self.clip()
        self.accelerator.log({"eval_loss": 1.0})

    def clip(self):
        if len(self.rates) >= self.first_clipped_step:
            self.model[2].weight.data.clamp_(-BOUND, BOUND)
            self.model[0].weight.data[:, 0] = 0


def assert_exports_clipped(run, script):
    run.thread.join(DEADLINE_SECONDS)
    exported = load_file(run.directory.model / "model.safetensors")
    torch.testing.assert_close(exported, script.model.state_dict(), rtol=0, atol=0)
    assert exported["2.weight"].abs().max() <= BOUND
    assert not exported["0.weight"][:, 0].any()


@pytest.mark.parametrize("loop", [epochs, break_at_last_step, own_iterator])
@pytest.mark.parametrize(("has_peers", "first_clipped_step"), [(True, 1), (False, 9)])
def test_attached_loop_corrects_the_final_model(run, accelerator, monkeypatch, loop, has_peers, first_clipped_step):
    monkeypatch.setattr(Leader, "has_peers", has_peers)
    script = Clips(accelerator(run := run(outer_lr=0.5)))
    script.first_clipped_step = first_clipped_step
    loop(script)
    script.accelerator.end_training()
    assert_exports_clipped(run, script)


def test_correction_that_is_not_saved_fails_the_learner(run, accelerator, monkeypatch, failures):
    monkeypatch.setattr(Leader, "has_peers", True)
    monkeypatch.setattr(ReportingLink, "_deliver", lambda *_: False)
    epochs(Clips(accelerator(run())))
    assert failures == [NOT_ATTACHABLE]


@pytest.mark.parametrize("loop", [epochs, break_at_last_step])
def test_correction_that_is_not_saved_raises_without_a_guard(run, accelerator, monkeypatch, tmp_path, loop):
    def train_and_save(script):
        loop(script)
        script.accelerator.save_model(script.model, tmp_path / "out")

    monkeypatch.setattr(Leader, "has_peers", True)
    monkeypatch.setattr(ReportingLink, "_deliver", lambda *_: False)
    with pytest.raises(IncompleteResultError, match="make the same change"):
        train_and_save(Clips(accelerator(run())))


def options_of(run, script):
    plugin = DiLoCoPlugin(syncer="explicit:1", learner_id=0)
    return {"plugin": plugin, "num_epochs": NUM_EPOCHS, "dataloader": script.loader, "link": lambda: run.hub.connect(0)}


def block(run, script):
    return DiLoCo(script.accelerator, script.model, script.optimizer, script.scheduler, **options_of(run, script))


def train_explicitly(diloco, script, after_step=lambda: None, after_loop=lambda: None):
    with diloco:
        for batch in (batch for _ in range(NUM_EPOCHS) for batch in script.loader):
            Script.train_on(script, batch)
            diloco.step()
            after_step()
        after_loop()


@pytest.mark.parametrize("has_peers", [True, False])
def test_explicit_loop_may_correct_before_its_step_only_if_it_is_alone(run, accelerator, monkeypatch, has_peers):
    monkeypatch.setattr(Leader, "has_peers", has_peers)
    (run := run(wire_format="fp32")).thread.start()
    script = Clips(accelerator(), lambda optimizer: LambdaLR(optimizer, lambda _: 1))
    script.scheduler.step = script.clip
    diloco = DiLoCo(script.accelerator, script.model, script.optimizer, **options_of(run, script))
    if has_peers:
        with pytest.raises(UnsupportedError, match=r"Move it after diloco\.step\(\)"):
            train_explicitly(diloco, script)
        assert len(script.rates) == 4
    else:
        train_explicitly(diloco, script)
        assert script.model[0].weight[:, 0].abs().max() < 1e-6


def test_explicit_loop_corrects_the_final_model(run, accelerator, monkeypatch):
    monkeypatch.setattr(Leader, "has_peers", True)
    (run := run(outer_lr=0.5)).thread.start()
    script = Clips(accelerator())
    train_explicitly(block(run, script), script, after_step=script.clip)
    assert_exports_clipped(run, script)


def test_explicit_block_keeps_an_edit_after_its_loop(run, accelerator):
    (run := run()).thread.start()
    script = Clips(accelerator())
    train_explicitly(block(run, script), script, after_loop=script.clip)
    assert script.model[2].weight.abs().max() <= BOUND


def test_weights_of_another_step_do_not_amend_the_model(run, accelerator):
    (run := run()).thread.start()
    script = Clips(accelerator())
    script.first_clipped_step = 9
    weight = script.model[2].weight.data
    with pytest.warns(DiLoCoWarning, match="reset to the global parameters"):
        train_explicitly(block(run, script), script, script.clip, partial(weight.copy_, torch.randn(4, 4)))
    run.thread.join(DEADLINE_SECONDS)
    assert torch.equal(load_file(run.directory.model / "model.safetensors")["2.weight"], script.model[2].weight)
