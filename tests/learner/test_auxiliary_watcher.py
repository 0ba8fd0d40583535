"""Tests which buffers and frozen parameters a learner sends, and when."""

from types import SimpleNamespace

import pytest
import torch
from peft import LoraConfig, get_peft_model
from support.watched_model import WatchedModel
from torch import nn

from hf_diloco.errors import UnsupportedError
from hf_diloco.learner.model.parameters import ModelParameters

pytestmark = pytest.mark.fast


def frozen(*shape):
    return nn.Parameter(torch.zeros(shape), requires_grad=False)


def test_only_changed_and_usable_tensors_are_sent(caplog):
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    for name in ("counter", "same", "grows", "breaks", "retyped"):
        model.register_buffer(name, torch.zeros(2))
    model.register_buffer("dropped", torch.zeros(2), persistent=False)
    model.register_buffer("unset", torch.tensor(torch.nan))
    model.register_buffer("flag", torch.tensor(False))
    model.register_buffer("expanded", torch.arange(3).expand(2, 3))
    model.register_buffer("table", torch.zeros(5000))
    model.base, model.bias, model.assigned, model.empty = frozen(100, 100), frozen(3), frozen(3), frozen(0)
    parameters = ModelParameters(model)
    watched = WatchedModel(parameters)
    assert watched.steps(8) == {}

    model.counter = model.counter + 1
    model.dropped += 1
    model.grows = torch.zeros(3)
    model.retyped = torch.ones(2).long()
    model.breaks[0] = torch.nan
    model.flag.fill_(True)
    model.bias.data[1] += 1
    model.assigned = frozen(3).fill_(2)
    expected = {name: getattr(model, name) for name in ("counter", "flag", "bias", "assigned")}
    torch.testing.assert_close(watched.steps(8), expected, rtol=0, atol=0)

    # The sample misses this value, but buffers are compared whole at the end.
    model.table[1] = 1
    assert watched.end().keys() == {*expected, "table", *parameters.running()}
    misfits, broken = caplog.messages
    assert "2 buffers or frozen parameters (the first: 'grows') are new or have changed" in misfits
    assert "1 buffers or frozen parameters (the first: 'breaks') hold NaN" in broken


def test_buffer_that_appears_later_is_refused_at_the_next_check():
    model = nn.Linear(2, 2)
    model.register_buffer("center", None)
    watched = WatchedModel(ModelParameters(model))
    watched.steps(5)
    model.center = torch.ones(2)
    with pytest.raises(UnsupportedError, match="'center' was missing or empty"):
        watched.steps(3)


def test_changing_base_of_an_adapter_warns_at_once_and_is_not_sent(caplog):
    base = nn.ModuleDict({"layers": nn.ModuleList([nn.Linear(4, 4)])})
    watched = WatchedModel(ModelParameters(get_peft_model(base, LoraConfig(target_modules=["layers.0"]))))
    base.layers[0].base_layer.bias.data += 1
    watched.steps(1)
    assert "neither shared nor saved with the adapter" in caplog.text
    assert watched.steps(8) == watched.end() == {}
    assert len(caplog.messages) == 1


def test_model_without_such_state_costs_no_votes_or_messages():
    ranks_without_votes = SimpleNamespace(rank=0, share=lambda content: content)
    watched = WatchedModel(ModelParameters(nn.Linear(2, 2)), ranks_without_votes)
    assert watched.steps(8) == watched.end() == {}


def test_tensors_of_a_replaced_module_are_followed():
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2).requires_grad_(False))
    watched = WatchedModel(ModelParameters(model))
    model[1] = nn.BatchNorm1d(2).requires_grad_(False)
    model[1].bias += 1
    model[1].running_mean += 1
    assert watched.steps(4).keys() == {"1.bias", "1.running_mean"}


def test_modules_to_save_is_not_advised_for_the_rounding_of_a_merge(caplog):
    torch.manual_seed(0)
    base = nn.ModuleDict({"layers": nn.ModuleList([nn.Linear(16, 16), nn.Linear(16, 16)])}).bfloat16()
    model = get_peft_model(base, LoraConfig(target_modules=["layers.0"], init_lora_weights=False))
    watched = WatchedModel(ModelParameters(model))
    model.merge_adapter()
    model.unmerge_adapter()
    base.layers[1].bias.data += 1
    watched.steps(1)
    rounded, changed = caplog.messages
    assert ("rounding" in rounded, "modules_to_save" in rounded) == (True, False)
    assert ("layers.1.bias" in changed, "modules_to_save" in changed) == (True, True)
