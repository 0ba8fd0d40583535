"""Tests for what a script does with its training dataloader after the run has ended."""

import itertools

import pytest
import torch
from safetensors.torch import load_file
from test_attached_loop import NUM_EPOCHS, PER_EPOCH, SIZE, Script, accelerator, assert_holds_global, epochs

from hf_diloco.integrations.loop import attached

__all__ = ["accelerator"]

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("is_prepared", [True, False])
def test_later_stage_with_a_new_optimizer_equals_plain_training(run, accelerator, is_prepared):
    def two_stages(script):
        epochs(script)
        optimizer = torch.optim.SGD(script.model.parameters(), lr=0.1)
        script.optimizer = script.accelerator.prepare(optimizer) if is_prepared else optimizer
        epochs(script)

    two_stages(plain := Script(accelerator()))
    two_stages(script := Script(accelerator(run(wire_format="fp32"))))
    assert script.seen == plain.seen
    parameters = dict(script.model.named_parameters()), dict(plain.model.named_parameters())
    torch.testing.assert_close(*parameters, atol=1e-4, rtol=0)
    # An optimizer that is not prepared shows only at its first step, after that batch's statistics were discarded.
    assert script.model[1].num_batches_tracked == len(plain.rates) - (not is_prepared)


def test_pass_that_does_not_train_reads_all_examples(run, accelerator):
    epochs(script := Script(accelerator(run())))
    num_batches = len(script.loader)
    assert torch.cat(list(script.loader)).tolist() == [*range(SIZE)]
    assert len(script.loader) == num_batches


def test_length_is_exact_after_a_late_pass_that_accumulates_by_hand(run, accelerator):
    epochs(script := Script(accelerator(run())))
    for number, batch in enumerate(script.loader, 1):
        script.accelerator.backward(script.model(batch).square().mean())
        if number % 2 == 0:
            script.optimizer.step()
    assert len(script.loader) == number == 2


def test_optimizer_without_gradients_does_not_begin_a_later_stage(run, accelerator):
    script = Script(accelerator(run := run(), length={"num_epochs": 1}))
    averager = torch.optim.SGD([torch.zeros(1)])
    for _ in range(NUM_EPOCHS):
        for batch in script.loader:
            script.train_on(batch)
            averager.step()
    assert_holds_global(run, script.model)


@pytest.mark.parametrize("interval", [3, None])
def test_loop_that_saves_within_its_epochs_reaches_its_last_save(run, accelerator, tmp_path, capsys, interval):
    earlier = Script(accelerator(run := run(outer_lr=0.5)))
    for batch in itertools.islice(earlier.loader, 2):
        earlier.train_on(batch)
    attached.loop_of(earlier.accelerator).leave(permanently=False)
    attached.loop_of(earlier.accelerator).detach()
    script = Script(accelerator(run))
    for _ in range(NUM_EPOCHS):
        num_before = len(script.rates)
        for batch in script.loader:
            script.train_on(batch)
            if interval and len(script.rates) % interval == 0:
                script.accelerator.save_model(script.model, tmp_path / "out")
        assert len(script.loader) == len(script.rates) - num_before
        if not interval:
            script.accelerator.save_model(script.model, tmp_path / "out")
    attached.loop_of(script.accelerator).training.after_script()
    assert len(script.rates) == NUM_EPOCHS * PER_EPOCH
    assert_holds_global(run, script.model)
    torch.testing.assert_close(load_file(tmp_path / "out/model.safetensors"), script.model.state_dict(), rtol=0, atol=0)
    assert "last known save" not in capsys.readouterr().err
