"""Tests for reading and writing fragments of real models, with and without wrappers."""

import threading

import pytest
import torch
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from transformers import (
    BertConfig,
    BertForMaskedLM,
    GPT2Config,
    GPT2LMHeadModel,
    LlamaConfig,
    LlamaForCausalLM,
    RwkvConfig,
    RwkvModel,
    T5Config,
    T5ForConditionalGeneration,
    ViTConfig,
    ViTForImageClassification,
)

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.errors import NoTrainableParametersError, UnsupportedError
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.model.zero import check_masters

pytestmark = pytest.mark.fast


def llama(*, tied=False):
    config = LlamaConfig(
        vocab_size=64, hidden_size=16, intermediate_size=32, num_hidden_layers=2, num_attention_heads=2,
        max_position_embeddings=32, tie_word_embeddings=tied,
    )  # fmt: skip
    return LlamaForCausalLM(config)


def gpt2():
    return GPT2LMHeadModel(GPT2Config(vocab_size=64, n_embd=16, n_layer=2, n_head=2, n_positions=32))


def bert():
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    return BertForMaskedLM(BertConfig(vocab_size=64, max_position_embeddings=32, **sizes))


def t5():
    return T5ForConditionalGeneration(T5Config(vocab_size=64, d_model=16, d_kv=8, d_ff=32, num_layers=1, num_heads=2))


def vit():
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    return ViTForImageClassification(ViTConfig(image_size=16, patch_size=8, **sizes))


MODELS = {"llama": llama, "llama-tied": lambda: llama(tied=True), "gpt2": gpt2, "bert": bert, "t5": t5, "vit": vit}


def split(parameters, num_fragments=4):
    return FragmentLayout.build(parameters.shapes, num_fragments).fragments


def by_hand(model, fragment):
    tensors = dict(model.named_parameters())
    pieces = [(tensors[p.name][p.first_row : p.last_row] if p.shape else tensors[p.name]) for p in fragment.slices]
    return torch.cat([piece.detach().float().reshape(-1) for piece in pieces])


@pytest.mark.parametrize("name", MODELS)
def test_fragments_cover_each_parameter_exactly_once(name):
    model = MODELS[name]()
    parameters = ModelParameters(model)
    assert sum(torch.Size(shape).numel() for shape in parameters.shapes.values()) == model.num_parameters()
    before = {key: tensor.clone() for key, tensor in model.state_dict().items()}
    for fragment in split(parameters):
        values = parameters.read(fragment).result()
        assert values.dtype == torch.float32
        assert torch.equal(values, by_hand(model, fragment))
        parameters.add_(fragment, torch.ones(fragment.num_parameters))
    for key, parameter in model.named_parameters():
        assert torch.equal(parameter, before[key] + 1)


def test_snapshot_is_a_copy():
    model = llama()
    parameters = ModelParameters(model)
    fragment = split(parameters)[0]
    expected = by_hand(model, fragment)
    snapshot = parameters.read(fragment)
    parameters.write_(fragment, torch.zeros(fragment.num_parameters))
    seen = []
    thread = threading.Thread(target=lambda: seen.append(snapshot.result()))
    thread.start()
    thread.join()
    assert torch.equal(seen[0], expected)
    assert not by_hand(model, fragment).any()


def test_write_does_not_alias_input():
    model = llama()
    parameters = ModelParameters(model)
    fragment = split(parameters, 1)[0]
    value = torch.randn(fragment.num_parameters)
    parameters.write_(fragment, value)
    expected = value.clone()
    value.zero_()
    assert torch.equal(by_hand(model, fragment), expected)


def test_write_preserves_parameter_objects_tying_and_gradients():
    model = llama(tied=True)
    parameters = ModelParameters(model)
    held = {name: (parameter, parameter.data_ptr()) for name, parameter in model.named_parameters()}
    model(input_ids=torch.ones(1, 4, dtype=torch.long), labels=torch.ones(1, 4, dtype=torch.long)).loss.backward()
    gradients = {name: parameter.grad.clone() for name, parameter in model.named_parameters()}
    for fragment in split(parameters):
        parameters.add_(fragment, torch.randn(fragment.num_parameters))
        parameters.write_(fragment, torch.randn(fragment.num_parameters))
    for name, parameter in model.named_parameters():
        assert parameter is held[name][0]
        assert parameter.data_ptr() == held[name][1]
        assert parameter.requires_grad
        assert parameter.is_leaf
        assert torch.equal(parameter.grad, gradients[name])
    assert model.lm_head.weight is model.model.embed_tokens.weight


def test_optimizer_keeps_written_values():
    model = llama()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
    parameters = ModelParameters(model)
    fragment = split(parameters, 1)[0]
    value = torch.randn(fragment.num_parameters)
    parameters.write_(fragment, value)
    model(input_ids=torch.ones(1, 4, dtype=torch.long), labels=torch.ones(1, 4, dtype=torch.long)).loss.backward()
    optimizer.step()
    assert torch.equal(parameters.read(fragment).result(), value)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_arithmetic_uses_fp32(dtype):
    model = nn.Linear(33, 9).to(dtype)
    parameters = ModelParameters(model)
    fragment = split(parameters, 1)[0]
    local = by_hand(model, fragment)
    change = torch.randn(fragment.num_parameters) * 1e-2
    parameters.add_(fragment, change)
    expected = (local.double() + change.double()).float() if dtype == torch.float64 else local + change
    torch.testing.assert_close(by_hand(model, fragment), expected.to(dtype).float(), rtol=0, atol=1e-7)
    parameters.write_(fragment, change)
    assert torch.equal(by_hand(model, fragment), change.to(dtype).float())


def test_small_updates_accumulate_in_bf16_weights():
    """Apply 50 updates of 1e-5 to weights of about 0.02, where adjacent bf16 values are 1e-4 apart."""
    torch.manual_seed(0)
    model = nn.Linear(64, 64, bias=False).to(torch.bfloat16)
    nn.init.normal_(model.weight, std=0.02)
    start, alone = model.weight.detach().float(), model.weight.detach().clone()
    parameters = ModelParameters(model)
    fragment = split(parameters, 1)[0]
    anchor = parameters.read(fragment).result()
    for _ in range(50):
        shipped = anchor - parameters.read(fragment).result()
        published = anchor + 1e-5
        parameters.add_(fragment, published - anchor + shipped)  # what `carry` does when the update was merged
        anchor = published
        alone.add_(1e-5)
    moved = ((model.weight.float() - start).mean() / 50e-5).item()
    moved_alone = ((alone.float() - start).mean() / 50e-5).item()
    assert moved == pytest.approx(1.0, abs=0.02)
    assert moved_alone < 0.4
    assert torch.equal(model.weight.float().view(-1), anchor.bfloat16().float())


def test_scalar_empty_and_non_contiguous_tensors_are_supported():
    model = nn.Module()
    model.scale = nn.Parameter(torch.tensor(3.0))
    model.none = nn.Parameter(torch.empty(0, 4))
    model.turned = nn.Parameter(torch.arange(12.0).reshape(3, 4).t())
    parameters = ModelParameters(model)
    assert parameters.shapes == {"scale": (), "none": (0, 4), "turned": (4, 3)}
    for fragment in split(parameters, 3):
        parameters.add_(fragment, torch.full((fragment.num_parameters,), 0.5))
        assert torch.equal(parameters.read(fragment).result(), by_hand(model, fragment))
    assert model.scale.item() == 3.5
    assert torch.equal(model.turned, torch.arange(12.0).reshape(3, 4).t() + 0.5)


# ------------------------------------------------------------------------------------------------------- wrapped models


def test_parameter_names_do_not_depend_on_wrappers(tmp_path):
    from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import apply_activation_checkpointing

    plain = ModelParameters(llama()).shapes
    model = llama()
    apply_activation_checkpointing(model, check_fn=lambda module: isinstance(module, nn.Linear))
    model.model.layers[0] = torch.compile(model.model.layers[0], backend="eager")
    assert any("_checkpoint_wrapped_module" in name for name, _ in model.named_parameters())
    torch.distributed.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        wrapped = torch.compile(DistributedDataParallel(model), backend="eager")
        parameters = ModelParameters(wrapped)
        assert parameters.shapes == plain
    finally:
        torch.distributed.destroy_process_group()


def test_layer_named_module_is_not_unwrapped():
    model = nn.Module()
    model.module = nn.Linear(2, 2)
    assert sorted(ModelParameters(model).shapes) == ["module.bias", "module.weight"]


def test_unsupported_layouts_are_rejected(tmp_path):
    from torch.distributed.fsdp import FullyShardedDataParallel
    from torch.distributed.tensor import DTensor, Partial

    torch.distributed.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        mesh = torch.distributed.init_device_mesh("cpu", (1,))
        model = nn.Linear(4, 4)
        model.weight = nn.Parameter(DTensor.from_local(model.weight.detach(), mesh, [Partial()]))
        with pytest.raises(UnsupportedError, match=r"'weight' has the unsupported placements .*FSDP2"):
            ModelParameters(model)
        fsdp1 = FullyShardedDataParallel.__new__(FullyShardedDataParallel)
        nn.Module.__init__(fsdp1)
        with pytest.raises(UnsupportedError, match=r"FSDP version 1.*fsdp_version: 2"):
            ModelParameters(nn.Sequential(fsdp1))
    finally:
        torch.distributed.destroy_process_group()


def test_single_process_fsdp2_matches_plain_model(tmp_path):
    from torch.distributed.fsdp import fully_shard

    torch.distributed.init_process_group("gloo", init_method=f"file://{tmp_path}/store", rank=0, world_size=1)
    try:
        torch.manual_seed(0)
        model = fully_shard(llama(), mesh=torch.distributed.init_device_mesh("cpu", (1,)))
        torch.manual_seed(0)
        parameters, plain = ModelParameters(model), ModelParameters(llama())
        assert parameters.shapes == plain.shapes
        for fragment in split(parameters):
            assert torch.equal(parameters.read(fragment).result(), plain.read(fragment).result())
            parameters.write_(fragment, torch.ones(fragment.num_parameters))
            assert parameters.holds(fragment, torch.ones(fragment.num_parameters))
    finally:
        torch.distributed.destroy_process_group()


def test_unsupported_deepspeed_modes_are_rejected():
    def engine(name, model):
        made = type(name, (nn.Module,), {"__module__": "deepspeed.runtime.engine"})()
        made.module = model
        return made

    with pytest.raises(UnsupportedError, match=r"zero_optimization\.stage to 1, 2 or 3"):
        ModelParameters(engine("DeepSpeedEngine", nn.Linear(2, 2).bfloat16()))
    optimizer = type("FP16_Optimizer", (), {"__module__": "deepspeed.runtime.fp16.fused_optimizer"})()
    with pytest.raises(UnsupportedError, match=r"zero_optimization\.stage to 1, 2 or 3"):  # Trainer unwraps the engine
        check_masters(nn.Linear(2, 2).half().parameters(), optimizer)
    check_masters(nn.Linear(2, 2).parameters(), optimizer)
    with pytest.raises(UnsupportedError, match="pipeline"):
        ModelParameters(engine("PipelineEngine", nn.Linear(2, 2)))
    assert ModelParameters(engine("DeepSpeedEngine", nn.Linear(2, 2))).shapes.keys() == {"weight", "bias"}
    model = nn.Linear(2, 2)
    model.weight._hp_mapping, model.weight.allreduce = None, False
    with pytest.raises(UnsupportedError, match="'weight' is an expert of DeepSpeed-MoE"):
        ModelParameters(model)
    model = nn.Linear(2, 2)
    model.bias.ds_id, model.bias.ds_shape = 0, (2,)
    with pytest.raises(UnsupportedError, match=r"'bias' is partitioned .*deepspeed\.initialize"):
        ModelParameters(model)


def test_meta_and_complex_parameters_are_rejected():
    with pytest.raises(UnsupportedError, match="meta device"):
        ModelParameters(nn.Linear(2, 2, device="meta"))
    with pytest.raises(UnsupportedError, match="complex64"):
        ModelParameters(nn.Linear(2, 2, dtype=torch.complex64))


def test_fully_frozen_model_is_rejected():
    with pytest.raises(NoTrainableParametersError, match=r"Linear .* none of its 2 parameters .*Unfreeze"):
        ModelParameters(nn.Linear(2, 2).requires_grad_(False))


# ------------------------------------------------------------------------------------------------------------ auxiliary


def test_auxiliary_state_consists_of_frozen_parameters_and_persistent_buffers():
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    model[0].weight.requires_grad_(False)
    model.register_buffer("kept", torch.tensor([1, 2]))
    model.register_buffer("dropped", torch.tensor([1, 2]), persistent=False)
    auxiliary = dict(ModelParameters(model).auxiliary_values())
    assert list(auxiliary) == ["0.weight", "1.num_batches_tracked", "1.running_mean", "1.running_var", "kept"]
    assert torch.equal(auxiliary["0.weight"], model[0].weight)
    auxiliary["0.weight"].zero_()
    assert model[0].weight.any()


@torch.no_grad()
def test_rwkv_is_read_and_written_without_the_rescaling_of_its_evaluation():
    model = RwkvModel(RwkvConfig(vocab_size=8, hidden_size=4, num_hidden_layers=2, rescale_every=1)).eval()
    parameters, inputs = ModelParameters(model), torch.tensor([[1, 2]])
    (fragment,) = FragmentLayout.build(parameters.shapes, 1).fragments
    values = parameters.read(fragment).result()
    expected = model(inputs).last_hidden_state
    assert not parameters.holds(fragment, values)
    assert torch.equal(parameters.read(fragment).result(), values)
    for _ in range(2):
        assert torch.equal(model(inputs).last_hidden_state, expected)
        parameters.write_(fragment, values)
    model.train()(inputs)
    assert parameters.holds(fragment, values)


def test_trainable_and_auxiliary_tensors_cover_the_state_dict():
    for make in MODELS.values():
        model = make()
        for parameter in list(model.parameters())[:3]:
            parameter.requires_grad_(False)
        parameters = ModelParameters(model)
        names = parameters.shapes.keys() | dict(parameters.auxiliary_values()).keys()
        tied = set(model._tied_weights_keys or ())
        assert names <= model.state_dict().keys()
        assert model.state_dict().keys() - names <= tied


def test_digest_depends_only_on_frozen_weights():
    def make(fill=1.0, dtype=torch.float32):
        model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
        model[0].weight.requires_grad_(False).fill_(fill)
        model[0].weight.data = model[0].weight.data.to(dtype)
        return model

    def digests(model):
        parameters = ModelParameters(model)
        return parameters.auxiliary_digest(), parameters.shared_digests()

    digest = digests(make())
    trained = make()
    trained[0].bias.data += 1
    trained.double()(torch.randn(4, 2).double())
    trained.float()
    assert trained[1].num_batches_tracked == 1
    assert digests(trained) == digest
    assert digests(make(fill=2.0)) != digest
    assert len(digest[0].removeprefix("xxh3:")) == 32
    # FSDP2 may hold a bf16 checkpoint in fp32. Values that bf16 has rounded are a different model.
    assert digests(make(dtype=torch.bfloat16)) == digest
    tenth = digests(make(fill=0.1))
    assert digests(make(fill=0.1, dtype=torch.bfloat16)) != tenth


def with_lora():
    from peft import LoraConfig, get_peft_model

    return get_peft_model(llama(), LoraConfig(target_modules=["q_proj"]))


@pytest.mark.parametrize(
    ("make", "num_ranks", "remedy"),
    [(with_lora, 1, "modules_to_save"), (llama, 2, "DDP averages only .* on_train_begin")],
)
def test_unfreezing_is_refused_if_the_result_would_be_wrong(make, num_ranks, remedy):
    model = make()
    model.get_input_embeddings().requires_grad_(False)
    parameters = ModelParameters(model)
    parameters.gathering.size = num_ranks
    trained = [one for one in model.parameters() if one.requires_grad]
    model.get_input_embeddings().requires_grad_(True)
    parameters.find_unfrozen([torch.optim.SGD(trained)])  # An optimizer that does not hold it leaves it as it is.
    parameters.check_trainable()
    parameters.find_unfrozen([torch.optim.SGD(model.parameters())])
    with pytest.raises(UnsupportedError, match=f"embed_tokens.weight' was unfrozen, but .*{remedy}"):
        parameters.check_trainable()
    assert not parameters.unfrozen_names


def test_base_model_stays_out_of_the_layout_although_the_optimizer_holds_it():
    model = with_lora()
    parameters = ModelParameters(model, optimizer=(optimizer := torch.optim.AdamW(model.parameters())))
    parameters.find_unfrozen([optimizer])
    assert not parameters.unfrozen_names
    assert all("lora_" in name for name in parameters.run_tensors())
