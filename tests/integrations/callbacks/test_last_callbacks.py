"""Tests that the last events of callbacks see the final global model, and that the run stores what they write."""

import pytest
import torch
from safetensors.torch import load_file
from test_distributed_data import Model, learner, table
from test_trainer_steps import AfterStep
from torch.nn.utils.prune import l1_unstructured
from trainers import DEADLINE_SECONDS, adapter
from transformers import TrainerCallback

from hf_diloco.core import auxiliary
from hf_diloco.errors import DiLoCoError, IncompleteResultError, UnsupportedError
from hf_diloco.storage.saved_run import run_at_step
from hf_diloco.syncer import service
from hf_diloco.syncer.export.model_directory import export_checkpoint
from hf_diloco.syncer.learners.amendments import Amendments

pytestmark = [pytest.mark.conformance, pytest.mark.fast]

WARNING = "RUN_DIR/model may lack the change"


def with_state(trainer):
    trainer.model.mask = torch.nn.Parameter(torch.zeros(50), requires_grad=False)
    trainer.model.frozen = torch.nn.Parameter(torch.zeros(1), requires_grad=False)
    return trainer


def at_last_step(trainer, function):
    return AfterStep(trainer, lambda state: trainer.control.should_training_stop and function(trainer.model))


def exported(run):
    return load_file(run.directory.model / "model.safetensors")


def test_callbacks_see_the_global_parameters_and_their_writes_are_averaged(run):
    def copy_trained(model):
        return {name: value.detach().clone() for name, value in model.named_parameters() if value.requires_grad}

    run = run(expected_learners=2)
    trainers = [with_state(run.trainer(learner_id, max_steps=4)) for learner_id in range(2)]
    seen = [at_last_step(trainer, copy_trained) for trainer in trainers]
    at_last_step(trainers[0], lambda model: model.frozen.fill_(1))
    at_last_step(trainers[1], lambda model: model.frozen.fill_(3))
    run.train(*trainers)
    parameters, state, _ = run.syncer.model()
    for callback in seen:
        torch.testing.assert_close(callback.results[-1], parameters, rtol=0, atol=0)
    assert 1 < state["frozen"].item() < 3


@pytest.mark.parametrize(("eval_strategy", "max_followed_bytes"), [("no", 1 << 20), ("epoch", 8)])
def test_last_writes_reach_the_model_the_checkpoint_and_the_mirror(
    run, tmp_path, monkeypatch, caplog, eval_strategy, max_followed_bytes
):
    monkeypatch.setattr(auxiliary, "MAX_FOLLOWED_BYTES", max_followed_bytes)
    run = run(mirror=str(tmp_path / "mirror"), save_every=2)
    trainer = with_state(learner(run, 0, table(16), max_steps=2, eval_strategy=eval_strategy))
    at_last_step(trainer, lambda model: (model.frozen.add_(2), model.mask[1].add_(1)))
    run.train(trainer)
    (mirrored,) = (tmp_path / "mirror").rglob("model.safetensors")
    for tensors in exported(run), run_at_step(run.directory, 2).auxiliary_tensors, load_file(mirrored):
        assert (tensors["frozen"].item(), tensors["mask"].sum().item()) == (2, 1)
    assert WARNING not in caplog.text


@pytest.mark.parametrize("has_state", [False, True])
def test_unchanged_model_is_saved_once(run, monkeypatch, has_state):
    amended = []
    monkeypatch.setattr(service, "amend_latest", lambda *arguments: amended.append(arguments))
    run = run()
    trainer = learner(run, 0, table(16), max_steps=2)
    if has_state:
        with_state(trainer)
    holds_global = AfterStep(trainer, lambda state: adapter(trainer).member.holds_global)
    is_connected = AfterStep(trainer, lambda state: 0 in run.hub._up)
    run.train(trainer)
    assert (holds_global.results, is_connected.results, amended) == ([False, True], [True, True], [])


def prune(model):
    model.layers[0].weight.data[0].zero_()


@pytest.mark.parametrize(
    ("add", "has_state", "eval_strategy"),
    [(at_last_step, True, "epoch"), (at_last_step, False, "no"), (AfterStep, True, "no")],
)
def test_edit_of_trained_weights_is_saved_exactly(run, tmp_path, caplog, add, has_state, eval_strategy):
    run = run(save_every=3)
    trainer = learner(run, 0, table(16), max_steps=3, eval_strategy=eval_strategy)
    add(with_state(trainer) if has_state else trainer, lambda _: prune(trainer.model))
    holds_global = AfterStep(trainer, lambda state: adapter(trainer).member.holds_global)
    run.train(trainer)
    assert holds_global.results == [False, False, True]
    assert not trainer.model.layers[0].weight[0].any()
    export_checkpoint(run_at_step(run.directory, 3), tmp_path / "export")
    for tensors in exported(run), load_file(tmp_path / "export/model.safetensors"):
        torch.testing.assert_close(tensors, dict(trainer.model.state_dict()), rtol=0, atol=0)
    assert WARNING not in caplog.text


@pytest.mark.parametrize(
    ("event", "has_state", "num_learners", "length"),
    [
        ("on_epoch_end", False, 1, {"num_train_epochs": 2}),
        ("on_epoch_end", False, 2, {"max_steps": 6}),
        ("on_epoch_end", True, 2, {"max_steps": 6}),
        ("on_evaluate", False, 1, {"max_steps": 3, "eval_strategy": "epoch"}),
        ("on_save", True, 1, {"max_steps": 3, "save_strategy": "epoch"}),
    ],
)
def test_edit_after_the_last_step_is_saved_exactly(run, caplog, event, has_state, num_learners, length):
    def prune_at_the_end(args, state, control, model, **kwargs):
        if control.should_training_stop:  # The syncer may reject an update that contains an earlier edit.
            prune(model)

    run = run(expected_learners=num_learners, recipe_learners=1)
    trainers = [learner(run, learner_id, table(16), **length) for learner_id in range(num_learners)]
    for trainer in trainers:
        if has_state:
            AfterStep(with_state(trainer), lambda state, model=trainer.model: model.frozen.add_(1))
        prunes = TrainerCallback()
        setattr(prunes, event, prune_at_the_end)
        trainer.add_callback(prunes)
    run.train(*trainers)
    assert not exported(run)["layers.0.weight"][0].any()
    for trainer in trainers:
        torch.testing.assert_close(exported(run), dict(trainer.model.state_dict()))
    assert WARNING not in caplog.text


def test_weights_that_learners_prune_differently_come_from_one_of_them(run):
    run = run(expected_learners=2)
    trainers = [run.trainer(learner_id, max_steps=4) for learner_id in range(2)]
    for row, trainer in enumerate(trainers):
        at_last_step(trainer, lambda model, row=row: model.lm_head.weight.data[row].zero_())
    run.train(*trainers)
    assert any(torch.equal(exported(run)["lm_head.weight"], trainer.model.lm_head.weight) for trainer in trainers)


def test_pruning_by_reparametrization_is_refused_until_it_precedes_the_training(run):
    first = run()
    trainer = learner(first, 0, table(16), max_steps=4)
    AfterStep(trainer, lambda state: l1_unstructured(trainer.model.layers[0], "weight", 0.5))
    first.thread.start()
    with pytest.raises(UnsupportedError, match=r"'layers\.0\.weight' is no longer a parameter.*Prune before"):
        trainer.train()
    adapter(trainer).close()

    second = run("second")
    trainer = learner(second, 0, table(16), max_steps=4)
    l1_unstructured(trainer.model.layers[0], "weight", 0.5)
    second.train(trainer)
    assert exported(second)["layers.0.weight_mask"].mean() == 0.5
    torch.testing.assert_close(exported(second), dict(trainer.model.state_dict()))


def test_large_mask_in_mid_run_is_refused_until_it_is_applied_at_the_last_step(run):
    def mask(model):
        for weight in model.parameters():
            weight.data.view(-1)[::2] = 0

    def mask_after_some_merges(state):
        merged = [line["fragment_index"] for line in first.lines("round") if line["participants"]]
        if min(map(merged.count, range(3))) >= 3:  # The syncer knows the usual size of each fragment's updates.
            mask(trainer.model)

    first, arguments = run(), {"learning_rate": 1e-5, "weight_decay": 0.1, "lr_scheduler_type": "constant"}
    trainer = learner(first, 0, table(16), max_steps=100_000, **arguments)
    AfterStep(trainer, mask_after_some_merges)
    first.thread.start()
    with pytest.raises(UnsupportedError, match=r"as pruning does.*Prune at the last step"):
        trainer.train()
    adapter(trainer).close()
    first.end()
    torch.testing.assert_close(first.syncer.model()[0], dict(Model().state_dict()), rtol=0, atol=0.05)

    second = run("second")
    trainer = learner(second, 0, table(16), max_steps=4, **arguments)
    at_last_step(trainer, mask)
    second.train(trainer)
    assert not exported(second)["layers.0.weight"].view(-1)[::2].any()


def test_last_edits_of_a_model_with_changing_buffers_are_saved_exactly(run):
    def edit(model):
        prune(model)
        model.queue[1] = 7

    run = run()
    trainer = learner(run, 0, table(16), max_steps=3)
    trainer.model.register_buffer("count", torch.zeros(()))
    trainer.model.register_buffer("queue", torch.zeros(10_000))
    trainer.model.register_forward_pre_hook(lambda model, _: model.count.add_(1) and None)
    at_last_step(trainer, edit)
    run.train(trainer)
    saved = exported(run)
    assert (saved["layers.0.weight"][0].any(), saved["count"], saved["queue"][1]) == (False, 3, 7)
    torch.testing.assert_close(saved, dict(trainer.model.state_dict()), rtol=0, atol=0)


def test_edit_does_not_hide_the_training_of_an_extension(run):
    first = run()
    trainer = learner(first, 0, table(16), max_steps=2)
    at_last_step(trainer, prune)
    first.train(trainer)
    second = run(may_extend=True)
    trainer = learner(second, 0, table(16), max_steps=6)
    second.train(trainer)
    torch.testing.assert_close(exported(second), dict(trainer.model.state_dict()), rtol=0, atol=0)


@pytest.mark.parametrize("event", ["on_evaluate", "on_train_end"])
def test_weights_that_are_swapped_for_the_last_evaluation_are_not_saved(run, caplog, event):
    class Swaps(TrainerCallback):
        def on_step_end(self, args, state, control, model, **kwargs):
            if control.should_evaluate:
                self.weight = model.layers[0].weight.detach().clone()
                prune(model)

        def restore(self, args, state, control, model, **kwargs):
            model.layers[0].weight.data.copy_(self.weight)

    setattr(Swaps, event, Swaps.restore)
    run, swaps = run(), Swaps()
    trainer = learner(run, 0, table(16), max_steps=2, eval_strategy="steps", eval_steps=2)
    trainer.add_callback(swaps)
    run.train(trainer)
    assert torch.equal(exported(run)["layers.0.weight"], swaps.weight)
    assert WARNING not in caplog.text


def test_edit_is_saved_although_the_model_changes_again_at_the_end_of_training(run):
    class Converts(TrainerCallback):
        def on_train_end(self, args, state, control, model, **kwargs):
            self.weight = model.layers[0].weight.detach().clone()
            model.half()

    run, converts = run(), Converts()
    trainer = learner(run, 0, table(16), max_steps=2)
    at_last_step(trainer, prune)
    trainer.add_callback(converts)
    run.train(trainer)
    assert not converts.weight[0].any()
    assert torch.equal(exported(run)["layers.0.weight"], converts.weight)
    assert adapter(trainer).member is None


def test_missing_file_of_frozen_parameters_is_an_error(run):
    run = run(save_every=2)
    run.train(with_state(learner(run, 0, table(16), max_steps=2)))
    saved = run_at_step(run.directory, 2)
    saved.auxiliary_files()["constants"].unlink()
    with pytest.raises((DiLoCoError, OSError), match="constants"):
        dict(saved.auxiliary_tensors)


def test_edit_that_is_not_finite_is_left_out_with_a_warning(run, caplog, failures):
    run = run()
    trainer = learner(run, 0, table(16), max_steps=2)
    at_last_step(trainer, lambda model: (prune(model), model.layers[2].bias.data.fill_(torch.nan)))
    run.train(trainer)
    assert exported(run)["layers.2.bias"].isfinite().all()
    assert not exported(run)["layers.0.weight"][0].any()
    assert "'layers.2.bias' at the last step" in caplog.text
    assert not failures


def test_edit_that_changes_a_shape_fails_the_learner(run, caplog, failures):
    run = run()
    trainer = learner(run, 0, table(16), max_steps=2)
    at_last_step(trainer, lambda model: setattr(model.layers[2].bias, "data", torch.ones(100)))
    run.train(trainer)
    assert exported(run)["layers.2.bias"].shape != trainer.model.layers[2].bias.shape == (100,)
    assert WARNING in caplog.text
    assert failures == [78]


def test_learner_with_rejected_updates_cannot_replace_trained_weights(run, caplog, failures):
    def spoil(model):
        run.syncer._run.ledger.account(0).num_refused = 1
        prune(model)

    run = run()
    trainer = learner(run, 0, table(16), max_steps=2)
    at_last_step(trainer, spoil)
    run.train(trainer)
    assert exported(run)["layers.0.weight"][0].all()
    assert WARNING in caplog.text
    assert "its last callbacks changed 'layers.0.weight', but the syncer has rejected" in caplog.text
    assert failures == [78]


def test_learner_without_a_guard_saves_a_lost_edit_and_raises(run, monkeypatch, caplog):
    run = run()
    monkeypatch.setattr(service, "amend_latest", lambda *_: run.hub.drop(0, "the syncer died"))
    trainer = with_state(learner(run, 0, table(16), max_steps=2))
    at_last_step(trainer, lambda model: model.frozen.add_(2))
    run.thread.start()
    with pytest.raises(IncompleteResultError, match=f"Use the model in {trainer.args.output_dir}"):
        trainer.train()
    assert load_file(f"{trainer.args.output_dir}/model.safetensors")["frozen"].item() == 2
    assert WARNING in caplog.text


@pytest.mark.parametrize("failure", ["link breaks", "callback is too slow"])
def test_lost_amendment_leaves_a_model_and_fails_the_learner(run, monkeypatch, caplog, failures, failure):
    def fail_and_write(model):
        if failure == "link breaks":
            run.hub.drop(0, "the network failed")
            run.syncer.stop()
        run.thread.join(DEADLINE_SECONDS)
        model.frozen.add_(2)

    if failure == "callback is too slow":
        awaited = Amendments.awaited
        monkeypatch.setattr(Amendments, "awaited", lambda self, now: awaited(self, now + 24 * 3600))
    run = run()
    trainer = with_state(learner(run, 0, table(16), max_steps=2))
    at_last_step(trainer, fail_and_write)
    run.train(trainer)
    assert (exported(run)["frozen"].item(), trainer.model.frozen.item()) == (0, 2)
    assert WARNING in caplog.text
    assert failures == [78]
