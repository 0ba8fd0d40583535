"""Tests that PEFT exports match PEFT's own output and that the base model is never uploaded."""

import copy
import json

import peft
import pytest
import torch
from huggingface_hub import ModelCard
from safetensors.torch import load_file
from torch import nn
from torch.distributed.fsdp import fully_shard
from transformers import LlamaConfig, LlamaForCausalLM

from hf_diloco.core.model_notes import NOTES_FILE, ModelNotes
from hf_diloco.errors import DiLoCoError, MessageError, UnsupportedError
from hf_diloco.integrations.shared.saving.model_files import model_files
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.syncer.export.model_directory import export_model

pytestmark = [
    pytest.mark.fast,
    pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning"),  # PEFT's
]

CAUSAL = peft.TaskType.CAUSAL_LM
LINEAR = ["q_proj", "v_proj"]
KINDS = {
    "lora": peft.LoraConfig(task_type=CAUSAL, r=2, target_modules=LINEAR),
    "lora, all of a head": peft.LoraConfig(task_type=CAUSAL, r=2, target_modules=LINEAR, modules_to_save=["lm_head"]),
    "dora, no task": peft.LoraConfig(r=2, target_modules=LINEAR, use_dora=True),
    "lora, a few tokens": peft.LoraConfig(task_type=CAUSAL, r=2, target_modules=LINEAR, trainable_token_indices=[3, 5]),
    "vera": peft.VeraConfig(task_type=CAUSAL, r=2, target_modules=["q_proj"]),  # with two frozen tensors in its file
    "ia3": peft.IA3Config(task_type=CAUSAL, target_modules=["k_proj"], feedforward_modules=[]),
}


@pytest.fixture
def base(tmp_path):
    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=32, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2,
        bos_token_id=0, eos_token_id=0,
    )  # fmt: skip
    LlamaForCausalLM(config).save_pretrained(tmp_path / "base")
    return LlamaForCausalLM.from_pretrained(tmp_path / "base")


def adapted(base, config):
    return peft.get_peft_model(base, copy.deepcopy(config))  # PEFT modifies the config


def export_inputs(model):
    parameters = ModelParameters(model)
    values = {name: tensor.detach().clone() for name, tensor in parameters.trainable.items()}
    return values, dict(parameters.auxiliary_values()), model_files(parameters)


def config_in(directory):
    """Load the adapter config with sorted lists, because PEFT writes sets in hash order."""
    config = json.loads((directory / "adapter_config.json").read_text())
    return {name: sorted(value) if isinstance(value, list) else value for name, value in config.items()}


@pytest.mark.parametrize("kind", KINDS)
def test_export_matches_peft(base, tmp_path, kind):
    model = adapted(base, KINDS[kind])
    for parameter in model.parameters():
        if parameter.requires_grad:
            nn.init.normal_(parameter)
    values, auxiliary, files = export_inputs(model)
    export_model(values, auxiliary, files, tmp_path / "ours")
    model.save_pretrained(tmp_path / "theirs")

    ours, theirs = (load_file(tmp_path / which / "adapter_model.safetensors") for which in ("ours", "theirs"))
    assert ours.keys() == theirs.keys()
    assert all(torch.equal(ours[name], theirs[name]) for name in theirs)
    assert config_in(tmp_path / "ours") == config_in(tmp_path / "theirs")
    assert {path.name for path in (tmp_path / "ours").iterdir()} == {
        "README.md", "adapter_config.json", "adapter_model.safetensors",
    }  # fmt: skip
    assert len(auxiliary) == (2 if kind == "vera" else 0), "no frozen weight of the base model is shipped"
    loaded = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "ours") if "no task" not in kind else None
    ids = torch.arange(8).unsqueeze(0)
    if loaded is not None:
        assert torch.equal(loaded(input_ids=ids).logits, model.eval()(input_ids=ids).logits)


def test_sharded_model_exports_the_same_files(base, tmp_path):
    model = adapted(base, KINDS["dora, no task"])
    plain = [ModelParameters(base), ModelParameters(model)]
    expected = [{**model_files(parameters), "names": parameters.adapter_names} for parameters in plain]
    torch.distributed.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        fully_shard(base, mesh=torch.distributed.init_device_mesh("cpu", (1,)))
        assert type(base).__name__ == "FSDPLlamaForCausalLM"
        fully_shard(model, mesh=torch.distributed.init_device_mesh("cpu", (1,)))
        sharded = [ModelParameters(base), ModelParameters(model)]
        assert [{**model_files(parameters), "names": parameters.adapter_names} for parameters in sharded] == expected
    finally:
        torch.distributed.destroy_process_group()


def test_digest_changes_with_base_model_weights(base):
    config = KINDS["lora"]
    before = ModelParameters(adapted(base, config)).auxiliary_digest()
    with torch.no_grad():
        base.model.norm.weight[0] += 1
    assert ModelParameters(base).auxiliary_digest() != before


def test_model_card_lists_hub_base_model(base, tmp_path):
    assert ModelNotes.of(model_files(ModelParameters(base))).base_model is None, "a directory of this machine"
    base.config._name_or_path = "some/model"
    values, auxiliary, files = export_inputs(adapted(base, KINDS["lora"]))
    export_model(values, auxiliary, files, tmp_path / "model", {"learners": 2})
    card = ModelCard.load(tmp_path / "model" / "README.md")
    assert (card.data.base_model, card.data.library_name) == ("some/model", "peft")
    assert "- learners: 2" in card.text


@pytest.mark.parametrize("is_injected", [False, True])
def test_trained_tensors_outside_the_adapter_are_exported_with_it(base, tmp_path, is_injected):
    model = base
    if is_injected:
        base.add_adapter(copy.deepcopy(KINDS["lora"]))
    else:
        model = adapted(base, KINDS["lora"])
    for module in (base.model.norm, base.model.layers[0].self_attn.q_proj.base_layer):
        nn.init.normal_(module.weight.requires_grad_(True))
    export_model(*export_inputs(model), tmp_path / "ours")
    with_peft = peft.AutoPeftModelForCausalLM.from_pretrained(tmp_path / "ours").get_base_model()
    for loaded in (with_peft, LlamaForCausalLM.from_pretrained(tmp_path / "ours")):
        torch.testing.assert_close(loaded.state_dict(), base.state_dict(), rtol=0, atol=0)


def test_statistics_in_modules_to_save_are_exported_once():
    base = nn.ModuleDict({"layer": nn.Linear(4, 4), "norm": nn.BatchNorm1d(4)})
    model = adapted(base, peft.LoraConfig(target_modules=["layer"], modules_to_save=["norm"]))
    assert ModelParameters(model).adapter_names.keys() == peft.get_peft_model_state_dict(model).keys()


def test_prompt_tuning_is_rejected(base):
    config = peft.PromptTuningConfig(task_type=CAUSAL, num_virtual_tokens=2)
    with pytest.raises(UnsupportedError, match="PROMPT_TUNING"):
        ModelParameters(adapted(base, config))


def test_added_adapter_is_exported(base, tmp_path):
    base.add_adapter(peft.LoraConfig(task_type=CAUSAL, r=2, target_modules=LINEAR, init_lora_weights=False))
    values, auxiliary, files = export_inputs(base)
    assert not auxiliary
    export_model(values, auxiliary, files, tmp_path / "ours")
    loaded = LlamaForCausalLM.from_pretrained(tmp_path / "ours")
    torch.testing.assert_close(loaded.state_dict(), base.state_dict(), rtol=0, atol=0)


def test_inactive_adapter_is_not_exported(base):
    """DPO uses a second adapter as its frozen reference model, which must not be exported."""
    model = adapted(base, KINDS["lora"])
    model.add_adapter("reference", copy.deepcopy(KINDS["lora"]))
    assert not [name for name in ModelParameters(model).adapter_names.values() if "reference" in name]


def test_export_raises_on_missing_tensor(base, tmp_path):
    values, auxiliary, files = export_inputs(adapted(base, KINDS["lora"]))
    name = sorted(values)[0]
    del values[name]
    with pytest.raises(DiLoCoError, match=name.replace(".", r"\.")):
        export_model(values, auxiliary, files, tmp_path / "model")


@pytest.mark.parametrize(
    "content",
    [
        b"{",
        b"[]",
        b"{}",
        b'{"base_model": 1, "adapter_names": null}',
        b'{"base_model": null, "adapter_names": {"a": 1}}',
    ],
)
def test_malformed_model_metadata_raises(content):
    with pytest.raises(MessageError, match=r"hf-diloco\.json"):
        ModelNotes.of({NOTES_FILE: content})


def test_model_metadata_round_trip():
    notes = ModelNotes(base_model="some/model", adapter_names={"a": "b"})
    assert ModelNotes.of({NOTES_FILE: notes.to_bytes()}) == notes
    assert ModelNotes.of({}) == ModelNotes()
