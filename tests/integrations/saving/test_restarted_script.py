"""A script that starts again continues from its checkpoints, and saves nothing that lacks the steps it has missed."""

from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from huggingface_hub import HfApi, ModelCard
from safetensors.torch import load_file
from trainers import adapter, make_model, make_trainer
from transformers import TrainerCallback

from hf_diloco.errors import UnsupportedError

pytestmark = pytest.mark.fast


class AtStart(TrainerCallback):
    def on_train_begin(self, args, state, control, model, optimizer, **kwargs):
        self.step = state.global_step
        self.weights = copy_of(model.state_dict())
        self.state = {index: copy_of(entry) for index, entry in optimizer.state_dict()["state"].items()}


class Dies(TrainerCallback):
    def on_step_end(self, args, state, control, **kwargs):
        if state.global_step == 10:
            raise MemoryError


def copy_of(tensors):
    return {name: torch.as_tensor(value).clone() for name, value in tensors.items()}


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.mark.parametrize("passes_path", [False, True])
def test_script_finds_the_checkpoints_of_plain_training_by_itself(run, passes_path):
    run, start = run(), AtStart()
    make_trainer(run.path, max_steps=3, save_strategy="steps", save_steps=3).train()
    plain = run.path / "out" / "checkpoint-3"
    before = contents(plain)
    trainer = run.trainer(0, start, save_strategy="steps", save_steps=1, save_total_limit=1)
    own = Path(trainer.args.output_dir)
    (found,) = own.glob("checkpoint-*")
    run.train(trainer, resume_from_checkpoint=str(found) if passes_path else True)
    assert start.step == 3
    torch.testing.assert_close(start.weights, load_file(plain / "model.safetensors"))
    assert contents(plain) == before
    assert [path.name for path in own.glob("checkpoint-*")] == ["checkpoint-6"]


def test_script_that_starts_over_leaves_the_checkpoints_of_plain_training_alone(run):
    run = run()
    make_trainer(run.path, max_steps=1, save_strategy="steps", learning_rate=0.5).train()
    before = contents(run.path / "out" / "checkpoint-1")
    run.train(run.trainer(0, save_strategy="steps", save_steps=1))
    assert contents(run.path / "out" / "checkpoint-1") == before


class WithMasterWeights(torch.optim.Optimizer):
    """Has no summary, and would put the weights of its checkpoint back into the model."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for weight in group["params"]:
                state = self.state[weight]
                state.setdefault("momentum", torch.zeros_like(weight)).lerp_(weight.grad, 0.1)
                weight.copy_(state.setdefault("master", weight.clone()).sub_(group["lr"] * state["momentum"]))


def crash(run, trainer):
    run.thread.start()
    with pytest.raises(MemoryError):
        trainer.train()
    adapter(trainer).close()
    run.end()


@pytest.mark.filterwarnings("ignore:The last checkpoint of learner 0 holds:hf_diloco.errors.DiLoCoWarning")
@pytest.mark.parametrize("is_same_run", [True, False])
def test_optimizer_without_a_summary_is_loaded_from_a_checkpoint_of_the_run(run, is_same_run):
    def create(run, callback):
        trainer = run.trainer(0, callback, output_dir=str(first.path / "out"), **arguments)
        trainer.optimizer = WithMasterWeights(trainer.model.parameters())
        return trainer

    first, start, arguments = run(), AtStart(), {"max_steps": 16, "save_strategy": "steps", "save_steps": 6}
    crash(first, create(first, Dies()))
    saved = torch.load(first.path / "out/learner-0/checkpoint-6/optimizer.pt")["state"]
    merged, _, _ = first.syncer.model()
    second = run("run" if is_same_run else "other")
    second.train(create(second, start))
    assert len(start.state) == (len(saved) if is_same_run else 0)
    for index, (name, weight) in enumerate(start.weights.items() if is_same_run else ()):
        assert torch.equal(start.state[index]["momentum"], saved[index]["momentum"])
        assert torch.equal(start.state[index]["master"], weight)
        assert torch.equal(weight, merged[name])


class Averages(TrainerCallback):
    """Keeps a moving average, which begins with the given weights or else with those after the first step."""

    def __init__(self, weights=None):
        self.weights = weights

    def on_step_end(self, args, state, control, model, **kwargs):
        self.weights = self.weights or copy_of(model.state_dict())
        for name, value in model.state_dict().items():
            self.weights[name].lerp_(value, 0.1)


def test_average_is_saved_after_a_restart_only_if_it_has_the_missed_steps(run, tmp_path, monkeypatch):
    def train(run, max_steps):
        trainer, late = run.trainer(0, max_steps=max_steps, learning_rate=0.01), Averages()
        trainer.add_callback(early := Averages(copy_of(trainer.model.state_dict())))
        trainer.add_callback(late)
        run.train(trainer)
        return trainer, early.weights, late.weights

    trainer, early, _ = train(run(), 12)
    trainer.model.load_state_dict(early)
    trainer.save_model(tmp_path / "without a restart")

    trainer, early, late = train(run(may_extend=True), 20)
    pruned = {name: value * (torch.rand(value.shape) < 0.2) for name, value in trainer.model.state_dict().items()}
    trainer.model.load_state_dict(early)
    uploads = []

    def create_repo(repo_id, **_):
        return SimpleNamespace(repo_id=repo_id)

    monkeypatch.setattr(HfApi, "create_repo", staticmethod(create_repo))
    monkeypatch.setattr("transformers.modeling_utils.create_repo", create_repo, raising=False)  # older releases
    monkeypatch.setattr("transformers.modeling_utils.create_and_tag_model_card", lambda *_, **__: ModelCard(""))
    monkeypatch.setattr(trainer.model, "_upload_modified_files", lambda path, *_, **__: uploads.append(path))
    push = partial(trainer.model.save_pretrained, push_to_hub=True)
    for save in (trainer.save_model, trainer.model.save_pretrained, push):
        with pytest.raises(UnsupportedError, match="create it after the first training step"):
            save(str(tmp_path / "stale"))
    assert not (tmp_path / "stale").exists()
    for weights in (late, pruned):
        trainer.model.load_state_dict(weights)
        trainer.save_model(tmp_path / "sound")
        torch.testing.assert_close(load_file(tmp_path / "sound" / "model.safetensors"), weights)
        push(str(tmp_path / "pushed"))
        torch.testing.assert_close(load_file(Path(uploads.pop(), "model.safetensors")), weights)
    assert not uploads


def test_copy_is_refused_after_a_restart_only_if_it_mixes_initial_weights_with_new_steps(run, tmp_path):
    def mixed(first, second):
        return {name: value.lerp(second[name], 0.5) for name, value in first.items()}

    def save_copy(weights, path):
        (copy := make_model()).load_state_dict(weights)
        copy.save_pretrained(path)

    def save_in_checkpoint(weights, path):
        torch.save({"model": final, "ema": {"shadow_params": list(weights.values())}}, path)

    def save_in_bf16(weights, path):
        torch.save({name: value.bfloat16() for name, value in weights.items()}, path)

    first, earlier = run(), Averages()
    first.train(first.trainer(0, earlier, max_steps=12, learning_rate=0.01))
    second = run(may_extend=True)
    trainer = second.trainer(0, late := Averages(), start := AtStart(), max_steps=20, learning_rate=0.01)
    initial = copy_of(trainer.model.state_dict())
    trainer.add_callback(early := Averages(copy_of(initial)))
    second.thread.start()
    trainer.train()
    final = copy_of(trainer.model.state_dict())
    difference = {name: value - initial[name] for name, value in final.items()}
    teacher = make_model(seed=7).state_dict()
    sound = initial, start.weights, earlier.weights, late.weights, final, mixed(initial, final), difference, teacher
    for save in (torch.save, save_copy, save_in_checkpoint, save_in_bf16):
        path = tmp_path / save.__name__
        with pytest.raises(UnsupportedError, match="create it after the first training step"):
            save(early.weights, path)
        assert not path.exists()
        for weights in sound:
            save(weights, path)
    save_copy(initial, Path(trainer.args.output_dir, "reference"))


def test_search_is_refused_and_a_single_trial_trains(run, monkeypatch):
    monkeypatch.setattr("transformers.integrations.hp_params", dict)
    run = run()
    trainer = run.trainer(0)
    with pytest.raises(UnsupportedError, match=r"hyperparameter_search.*one run per trial"):
        trainer.train(trial={"learning_rate": 0.01})
    run.train(trainer := run.trainer(0, learning_rate=0.01))
    assert trainer.state.global_step == 6
