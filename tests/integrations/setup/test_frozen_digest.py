"""Tests that a run keeps using the frozen-weights digest that it was started with."""

import pytest
import torch
from peft import LoraConfig, get_peft_model
from trainers import make_model
from transformers import TrainerCallback

from hf_diloco.errors import LearnerRefusedError
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.storage.migrations.frozen_digests import digest_for_check

pytestmark = pytest.mark.fast


class Joined(Exception):
    pass


class StopAfterJoining(TrainerCallback):
    def on_step_begin(self, *args, **kwargs):
        raise Joined


def frozen_model(fill):
    model = make_model()
    model.lm_head.weight.requires_grad_(False).fill_(fill)
    return model


def test_legacy_digest_is_unchanged():
    frozen = torch.nn.Parameter(torch.arange(100_000).remainder(256).bfloat16().view(4, -1), requires_grad=False)
    model = torch.nn.ParameterList([torch.ones(1), frozen])
    assert digest_for_check(ModelParameters(model).frozen_values()) == "5bf483701b715ebb30a46be571c96d0b"  # of 0.2.0


@pytest.mark.parametrize("is_legacy", [False, True])
def test_mismatched_frozen_weights_are_detected(run, monkeypatch, is_legacy):
    """A learner with different frozen weights loads the first learner's weights, or is rejected in a legacy run."""
    run = run()
    run.thread.start()
    models = {}

    def join(learner_id, fill):
        models[learner_id] = frozen_model(fill)
        run.trainer(learner_id, StopAfterJoining(), model=models[learner_id]).train()

    with monkeypatch.context() as patch:
        if is_legacy:
            patch.setattr(ModelParameters, "auxiliary_digest", lambda self: digest_for_check(self.frozen_values()))
        with pytest.raises(Joined):
            join(0, 0.5)
    with pytest.raises(LearnerRefusedError, match="Load the same base model") if is_legacy else pytest.raises(Joined):
        join(1, 0.25)
    assert models[1].lm_head.weight.unique().tolist() == [0.25 if is_legacy else 0.5]
    with pytest.raises(Joined):
        join(2, 0.5)


def with_reference(fill):
    model = get_peft_model(make_model(), LoraConfig(r=2, target_modules=["q_proj"]))
    model.add_adapter("ref", model.peft_config["default"])  # as DPOTrainer does
    reference = [parameter for name, parameter in model.named_parameters() if ".ref." in name]
    for parameter in reference:
        parameter.requires_grad_(False).fill_(fill)
    return model, reference


@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")  # PEFT reads it
@pytest.mark.parametrize("is_earlier", [False, True])
def test_reference_adapter_comes_from_the_first_learner(run, monkeypatch, is_earlier):
    """A run of an earlier release has not stored it, and still accepts only the learners that have the same one."""
    run = run()
    run.thread.start()

    def join(learner_id, fill, outcome=Joined):
        model, reference = with_reference(fill)
        with pytest.raises(outcome):
            run.trainer(learner_id, StopAfterJoining(), model=model).train()
        return torch.nn.utils.parameters_to_vector(reference).unique().tolist()

    with monkeypatch.context() as patch:
        if is_earlier:
            patch.setattr("hf_diloco.learner.model.parameters.inactive_adapter_names", lambda _: [])
        join(0, 0.5)
    if is_earlier:
        join(1, 0.25, LearnerRefusedError)
    assert join(2, 0.5 if is_earlier else 0.25) == [0.5]


@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated")
@pytest.mark.parametrize("is_earlier", [False, True])
def test_residual_of_pissa_comes_from_the_first_learner(run, monkeypatch, is_earlier):
    run = run()
    run.thread.start()

    def join(learner_id, seed, outcome=Joined, base_seed=0):
        model = make_model(base_seed)
        torch.manual_seed(seed)
        model = get_peft_model(model, LoraConfig(r=2, target_modules=["q_proj"], init_lora_weights="pissa_niter_1"))
        with pytest.raises(outcome):
            run.trainer(learner_id, StopAfterJoining(), model=model).train()
        return {name: one for name, one in model.named_parameters() if not one.requires_grad}

    with monkeypatch.context() as patch:
        if is_earlier:
            patch.setattr("hf_diloco.learner.model.parameters.residual_names", lambda _: [])
        first = join(0, seed=0)
    join(1, 1, LearnerRefusedError, base_seed=0 if is_earlier else 1)
    torch.testing.assert_close(join(2, seed=0 if is_earlier else 1), first, rtol=0, atol=0)
