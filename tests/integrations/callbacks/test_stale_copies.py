"""Tests that a process which joins mid-run keeps a callback's copy of the weights out of the run's model."""

import os
import signal

import pytest
import torch
from accelerate import Accelerator
from safetensors.torch import load_file
from support.children import DEADLINE_SECONDS
from test_distributed_data import Model, connection, learner, table
from test_last_callbacks import at_last_step, exported
from torch.utils.data import DataLoader
from transformers import TrainerCallback

from hf_diloco import DiLoCo, last_checkpoint
from hf_diloco.errors import DiLoCoWarning
from hf_diloco.integrations.shared.saving.weight_edits import keeps_order, keeps_singular_vectors
from hf_diloco.learner.model.stash import Backup
from hf_diloco.learner.reporting_link import ReportingLink

pytestmark = pytest.mark.fast

WARNING = "A callback has replaced the weights"


def quantized(weight, shape):
    groups = weight.reshape(shape)
    scale = groups.abs().amax(dim=1, keepdim=True) / 7
    return ((groups / scale).round() * scale).reshape(weight.shape)


EDITS = {
    "random mask": lambda weight: weight * (torch.rand(weight.shape) < 0.5),
    "mask and scale": lambda weight: 2 * weight * (torch.rand(weight.shape) < 0.5),
    "clip": lambda weight: weight.clamp(-0.5, 0.5),
    "round": lambda weight: weight.bfloat16().float(),
    "normalize rows": lambda weight: torch.nn.functional.normalize(weight, dim=1),
    "normalize columns": lambda weight: torch.nn.functional.normalize(weight, dim=0),
    "quantize rows": lambda weight: quantized(weight, weight.shape),
    "quantize groups": lambda weight: quantized(weight, (-1, 32)),
    "new row": lambda weight: torch.cat([weight[:-1], torch.randn(1, weight.shape[1])]),
}


@pytest.mark.parametrize("edit", EDITS)
def test_edit_keeps_the_order(edit):
    torch.manual_seed(0)
    weight = torch.randn(24, 64)
    assert keeps_order(weight, EDITS[edit](weight))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("shape", [(500,), (1, 500), (64, 64), (16, 8, 3, 3), (5000, 128)])
def test_weights_of_a_nearby_step_change_the_order_even_if_most_rows_are_equal(shape, dtype):
    torch.manual_seed(0)
    weight = torch.randn(shape)
    earlier = weight.clone()
    changed = earlier[len(weight) * 3 // 4 :]
    changed += 0.03 * torch.randn(changed.shape)
    assert not keeps_order(weight.to(dtype), earlier.to(dtype))
    assert not keeps_singular_vectors(weight.to(dtype), earlier.to(dtype))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("shape", [(8, 8), (200, 48), (48, 200)])
def test_change_of_the_singular_values_differs_from_a_copy(shape, dtype):
    torch.manual_seed(0)
    weight = torch.randn(shape).to(dtype)
    left, values, right = torch.linalg.svd(weight.float(), full_matrices=False)
    assert keeps_singular_vectors(weight, (left[:, :2] * values[:2] @ right[:2]).to(dtype))
    assert keeps_singular_vectors(weight, (left @ right).to(dtype))
    assert not keeps_singular_vectors(weight, weight.lerp(torch.randn(shape).to(dtype), 0.3))


class SwapsInInitialWeights(TrainerCallback):
    """Evaluates a copy from before the learner joined, which stands for a slow moving average."""

    def __init__(self, trainer, event="on_step_end"):
        self.model, self.is_swapped = trainer.model, False
        self.other = {name: value.clone() for name, value in self.model.state_dict().items()}
        setattr(self, event, self.swap_in)
        trainer.add_callback(self)

    def swap(self):
        self.is_swapped = not self.is_swapped
        held = {name: value.clone() for name, value in self.model.state_dict().items()}
        self.model.load_state_dict(self.other)
        self.other = held

    def swap_in(self, args, state, control, **kwargs):
        if control.should_evaluate:
            self.swap()

    def on_step_begin(self, *args, **kwargs):
        if self.is_swapped:
            self.swap()


def late_learner(run, *, has_buffer=False, **arguments):
    """Train a run for an epoch, and return its extension with a new Trainer."""

    def count_batch(model, _):
        model.count.add_(model.training)

    def create(run, num_epochs, **arguments):
        trainer = learner(run, 0, table(16), num_train_epochs=num_epochs, learning_rate=0.2, **arguments)
        if has_buffer:
            trainer.model.register_buffer("count", torch.zeros(()))
            trainer.model.register_forward_pre_hook(count_batch)
        return trainer

    first = run()
    first.train(create(first, 1, save_strategy="epoch"))
    second = run(may_extend=True)
    return second, create(second, 3, **arguments)


@pytest.mark.parametrize(("has_buffer", "resumes"), [(False, False), (True, False), (False, True)])
def test_copy_at_the_last_step_is_undone(run, caplog, has_buffer, resumes):
    intervals = {"eval_strategy": "steps", "eval_steps": 1000, "save_strategy": "steps", "save_steps": 1000}
    run, trainer = late_learner(run, has_buffer=has_buffer, **intervals)
    swaps = SwapsInInitialWeights(trainer)
    run.train(trainer, resume_from_checkpoint=last_checkpoint(trainer.args.output_dir) if resumes else None)
    assert swaps.is_swapped
    saved = load_file(f"{trainer.args.output_dir}/checkpoint-{trainer.state.global_step}/model.safetensors")
    for tensors in exported(run), dict(trainer.model.state_dict()), saved:
        torch.testing.assert_close(tensors, swaps.other, rtol=0, atol=0)
    assert caplog.text.count(WARNING) == 1


@pytest.mark.parametrize("has_buffer", [False, True])
def test_copy_after_the_last_step_is_undone(run, caplog, has_buffer):
    run, trainer = late_learner(run, has_buffer=has_buffer)
    swaps = SwapsInInitialWeights(trainer)
    swaps.on_epoch_end = lambda args, state, control, **kwargs: swaps.swap() if control.should_training_stop else None
    run.train(trainer)
    assert swaps.is_swapped
    for tensors in exported(run), dict(trainer.model.state_dict()):
        torch.testing.assert_close(tensors, swaps.other, rtol=0, atol=0)
    assert caplog.text.count(WARNING) == 1


def test_protected_rows_at_the_last_step_are_kept(run, caplog):
    run, trainer = late_learner(run)
    name, weight = max(trainer.model.named_parameters(), key=lambda item: item[1].numel())
    protected = torch.randn(weight[1:].shape, generator=torch.Generator().manual_seed(0))

    class Protects(TrainerCallback):
        def on_step_end(self, args, state, control, **kwargs):
            if control.should_training_stop:
                weight.data[1:] = protected

    trainer.add_callback(Protects())
    run.train(trainer)
    assert torch.equal(exported(run)[name][1:], protected)
    assert WARNING not in caplog.text


def test_average_of_the_steps_since_joining_is_kept(run, caplog):
    run, trainer = late_learner(run)
    average = torch.optim.swa_utils.AveragedModel(Model())

    class Averages(TrainerCallback):
        def on_step_end(self, args, state, control, model, **kwargs):
            average.update_parameters(model)
            if control.should_training_stop:
                model.load_state_dict(average.module.state_dict())

    trainer.add_callback(Averages())
    run.train(trainer)
    assert average.n_averaged > 4
    torch.testing.assert_close(exported(run), dict(average.module.state_dict()))
    assert WARNING not in caplog.text


@pytest.mark.parametrize(("event", "strategy"), [("on_step_end", "steps"), ("on_epoch_end", "epoch")])
def test_copy_is_undone_if_its_evaluation_stops_training(run, caplog, event, strategy):
    run, trainer = late_learner(run, eval_strategy=strategy, eval_steps=7)
    swaps = SwapsInInitialWeights(trainer, event)
    swaps.on_evaluate = lambda args, state, control, **kwargs: setattr(control, "should_training_stop", True)
    run.train(trainer)
    torch.testing.assert_close(exported(run), swaps.other, rtol=0, atol=0.02)
    assert WARNING in caplog.text


def test_copy_is_undone_if_its_evaluation_is_preempted(run, caplog):
    run, trainer = late_learner(run, eval_strategy="steps", eval_steps=7, per_device_eval_batch_size=1)
    swaps, signals = SwapsInInitialWeights(trainer), [signal.SIGTERM]
    swaps.on_prediction_step = lambda *args, **kwargs: signals and os.kill(os.getpid(), signals.pop())
    run.thread.start()
    with pytest.raises(SystemExit):
        trainer.train()
    run.syncer.stop()
    run.thread.join(DEADLINE_SECONDS)
    assert swaps.is_swapped
    for tensors in exported(run), load_file(f"{trainer.args.output_dir}/checkpoint-7/model.safetensors"):
        torch.testing.assert_close(tensors, swaps.other, rtol=0, atol=0.02)
    assert WARNING in caplog.text


def test_copy_that_is_swapped_back_is_evaluated_except_at_the_last_step(run, caplog):
    run, trainer = late_learner(run, eval_strategy="steps", eval_steps=3)
    swaps = SwapsInInitialWeights(trainer)
    swaps.on_evaluate = swaps.on_step_begin
    evaluated = []
    swaps.on_prediction_step = lambda *args, **kwargs: evaluated.append(trainer.model.layers[2].bias.tolist())
    run.train(trainer)
    assert evaluated == [Model().layers[2].bias.tolist()] * 2 + [exported(run)["layers.2.bias"].tolist()]
    torch.testing.assert_close(exported(run), dict(trainer.model.state_dict()), rtol=0, atol=0)
    assert caplog.text.count(WARNING) == 1


@pytest.mark.parametrize("stops", [False, True])
def test_score_of_a_copy_is_neither_reported_nor_selected(run, monkeypatch, stops):
    intervals = {"eval_strategy": "steps", "eval_steps": 7, "save_strategy": "steps", "save_steps": 7}
    run, trainer = late_learner(run, metric_for_best_model="distance", greater_is_better=False, **intervals)
    swaps, reports, report = SwapsInInitialWeights(trainer), [], ReportingLink.report
    monkeypatch.setattr(ReportingLink, "report", lambda link, message: reports.append(message) or report(link, message))
    initial = Model().layers[2].bias.detach()

    def score(args, state, control, metrics, **kwargs):
        metrics["eval_distance"] = float(trainer.model.layers[2].bias.detach().dist(initial))
        control.should_training_stop |= stops

    swaps.on_evaluate = score
    run.train(trainer)
    scores = {one.value for message in reports for one in (message.latest, message.best) if one is not None}
    of_final_model = float(exported(run)["layers.2.bias"].dist(initial))
    assert scores == (set() if stops else {of_final_model})
    assert trainer.state.best_metric == (None if stops else of_final_model)


def test_copy_at_the_end_of_training_changes_only_the_model_of_the_script(run):
    run, trainer = late_learner(run)
    swaps = SwapsInInitialWeights(trainer)
    swaps.on_train_end = lambda *args, **kwargs: swaps.swap()
    run.train(trainer)
    torch.testing.assert_close(exported(run), swaps.other, rtol=0, atol=0)
    torch.testing.assert_close(trainer.model.state_dict(), Model().state_dict(), rtol=0, atol=0)


def test_copy_of_a_process_that_has_seen_the_whole_run_is_saved(run):
    run = run()
    trainer = learner(run, 0, table(16), max_steps=3, learning_rate=0.2, eval_strategy="steps", eval_steps=3)
    SwapsInInitialWeights(trainer)
    run.train(trainer)
    torch.testing.assert_close(exported(run), dict(Model().state_dict()), rtol=0, atol=0)


def test_edits_are_saved_and_harmless_callbacks_cost_two_backups(run, caplog, monkeypatch):
    def edit(model):
        model.layers[0].weight.data[::2] = 0
        model.layers[2].weight.data.mul_(0.5)

    backups, take = [], Backup.take
    monkeypatch.setattr(Backup, "take", lambda self: backups.append(take(self)))
    run, trainer = late_learner(run, eval_strategy="steps", eval_steps=2)
    trainer.remove_callback(trainer.recorder)  # Its `on_train_begin` would cost a backup of its own.
    at_last_step(trainer, edit)
    run.train(trainer)
    assert not exported(run)["layers.0.weight"][::2].any()
    torch.testing.assert_close(exported(run), dict(trainer.model.state_dict()), rtol=0, atol=0)
    assert WARNING not in caplog.text
    assert len(backups) == 2


def test_copy_after_an_accelerate_loop_is_undone(run):
    def train():
        with DiLoCo(accelerator, model, optimizer, dataloader=loader, num_epochs=1, **connection(run, 0)) as diloco:
            for batch in loader:
                accelerator.backward(model(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()
                diloco.step()
            trained.update({name: value.clone() for name, value in model.state_dict().items()})
            model.load_state_dict(Model().state_dict())

    run, model, accelerator, trained = run(), Model(), Accelerator(cpu=True), {}
    loader = DataLoader(table(16).with_format("torch"), batch_size=4)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=0.2), loader)
    run.thread.start()
    with pytest.warns(DiLoCoWarning, match="reset to the global parameters"):
        train()
    run.thread.join(DEADLINE_SECONDS)
    torch.testing.assert_close(exported(run), trained, rtol=0, atol=0)
