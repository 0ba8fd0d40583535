"""Tests that a model is refused if the run could not store one of its tensors, and that the remedies train."""

import pytest
import torch
from peft import LoraConfig, get_peft_model
from safetensors.torch import load_file
from support.quantized_adam import OpaqueMoment
from torch import nn
from trainers import adapter, make_model

from hf_diloco.errors import UnsupportedError

pytestmark = pytest.mark.fast


class Packed(OpaqueMoment):
    """Can be a parameter, but cannot be dequantized."""

    @classmethod
    def __torch_dispatch__(cls, operator, types, args, kwargs=None):
        if operator is torch.ops.aten.detach.default:
            return cls(args[0].stored)
        raise NotImplementedError(operator)


def quantized_model():
    model = make_model()
    model.model.packed = nn.Parameter(Packed(torch.ones(4, 4)), requires_grad=False)
    return model


def test_pretrained_model_that_cannot_be_dequantized_needs_an_adapter(run):
    run = run()
    with pytest.raises(UnsupportedError, match=r"'model\.packed'.*Train a PEFT adapter"):
        run.trainer(0, model=quantized_model()).train()
    config = LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj"], modules_to_save=["norm"])
    run.train(run.trainer(0, model=get_peft_model(quantized_model(), config)))
    assert len(run.lines("join")) == 1


def test_inactive_adapter_must_be_frozen(run):
    run, config = run(), {"task_type": "CAUSAL_LM", "target_modules": ["q_proj"]}
    model = get_peft_model(make_model(), LoraConfig(**config))
    model.add_adapter("other", LoraConfig(**config))
    for name, parameter in model.named_parameters():
        parameter.requires_grad_("lora_" in name)
    with pytest.raises(UnsupportedError, match=r"lora_A\.other\.weight' is trainable.*set_adapter"):
        run.trainer(0, model=model).train()
    model.set_adapter("default")
    run.train(run.trainer(0, model=model))
    assert len(run.lines("join")) == 1


@pytest.fixture(params=["empty", "missing"])
def before(request):
    """The state of the buffer of `observed_model` before the first batch."""
    return request.param


def observed_model(before, *, is_persistent=True):
    """Return a model with a buffer that gets its size from the first batch."""

    def observe(module, _, output):
        module.register_buffer("largest", output.detach().amax(dim=(0, 1)), persistent=is_persistent)

    model = make_model()
    if before == "empty":
        model.lm_head.register_buffer("largest", torch.empty(0), persistent=is_persistent)
    model.lm_head.register_forward_hook(observe)
    return model


def test_buffer_that_is_filled_by_the_first_step_is_refused(run, before):
    run = run()
    trainer = run.trainer(0, model=observed_model(before))
    run.thread.start()
    with pytest.raises(UnsupportedError, match=r"'lm_head\.largest' was missing or empty.*calling the model once"):
        trainer.train()
    adapter(trainer).close()
    run.end()
    assert run.num_merged_steps() == 0


def test_buffer_that_is_filled_before_training_is_saved(run, before):
    run, model = run(), observed_model(before)
    model(torch.ones(1, 2, dtype=torch.long))
    initial = model.lm_head.largest
    run.train(run.trainer(0, model=model))
    saved = load_file(run.path / "run/model/model.safetensors")["lm_head.largest"]
    assert torch.equal(saved, model.lm_head.largest)
    assert not torch.equal(saved, initial)


def test_cache_that_is_not_persistent_may_be_filled_by_the_first_step(run, before):
    run = run()
    run.train(run.trainer(0, model=observed_model(before, is_persistent=False)))
    assert run.lines("round")
