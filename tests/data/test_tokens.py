"""Tests for counting the tokens processed by Transformers models."""

import copy
import pickle

import pytest
import torch
from torch import nn
from transformers import (
    BatchEncoding,
    BertConfig,
    BertForSequenceClassification,
    LlamaConfig,
    LlamaForCausalLM,
    T5Config,
    T5ForConditionalGeneration,
    ViTConfig,
    ViTForImageClassification,
)

from hf_diloco.data.tokens import TokenCounter
from hf_diloco.integrations.shared.model_group import ModelGroup

pytestmark = pytest.mark.fast

SMALL = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
IDS = torch.tensor([[5, 6, 7, 8], [5, 6, 0, 0], [9, 0, 0, 0]])
MASK = IDS.ne(0).long()


@pytest.fixture
def llama():
    return LlamaForCausalLM(LlamaConfig(vocab_size=64, max_position_embeddings=32, **SMALL)).train()


def count(model, *args, **inputs):
    counter = TokenCounter(model)
    counter.attach()
    model(*args, **inputs)
    counter.detach()
    return counter.end_step().tokens


def test_padding_tokens_are_not_counted(llama):
    assert count(llama, input_ids=IDS, attention_mask=MASK) == 7
    assert count(llama, input_ids=IDS, attention_mask=MASK.bool()) == 7


@pytest.mark.parametrize(
    ("values", "expected"),
    [(IDS, 12), (IDS.float(), 3), (torch.ones(2, 3, 8, 8), 2), (torch.ones(2, 3, 8, 8, dtype=torch.uint8), 2)],
)
def test_only_token_ids_are_counted_by_position(values, expected):
    assert count(nn.Identity(), values) == expected


@pytest.mark.parametrize(
    ("batch", "expected"), [({"input_ids": IDS, "attention_mask": MASK}, 7), ([IDS.float(), IDS], 3), (IDS, 12)]
)
def test_batch_is_counted_only_if_the_hook_saw_none(batch, expected):
    counter = TokenCounter(model := nn.Identity())
    counter.attach()
    model(torch.ones(100))
    counter.count_unless_seen(batch)
    assert counter.end_step().tokens == 100
    counter.count_unless_seen(batch)
    assert counter.end_step().tokens == expected


def test_all_positions_are_counted_without_mask(llama):
    assert count(llama, input_ids=IDS) == 12
    assert count(llama, IDS) == 12
    causal = torch.zeros(3, 1, 4, 4)
    assert count(llama, input_ids=IDS, attention_mask=causal) == 12
    assert count(llama, inputs_embeds=torch.randn(3, 4, 16)) == 12


def test_labels_are_counted_for_encoder_decoder_models():
    config = T5Config(vocab_size=64, d_model=16, d_kv=8, d_ff=32, num_layers=1, num_heads=2, decoder_start_token_id=0)
    model = T5ForConditionalGeneration(config).train()
    labels = torch.tensor([[1, 2, -100], [3, -100, -100], [4, 5, 6]])
    assert count(model, input_ids=IDS, attention_mask=MASK, labels=labels) == 7 + 6
    assert count(model, input_ids=IDS, attention_mask=MASK, decoder_input_ids=IDS[:, :2]) == 7 + 6


def test_classification_labels_are_not_counted():
    model = BertForSequenceClassification(BertConfig(vocab_size=64, max_position_embeddings=32, **SMALL)).train()
    assert count(model, input_ids=IDS, attention_mask=MASK, labels=torch.tensor([0, 1, 1])) == 7


def test_images_are_counted_as_samples():
    model = ViTForImageClassification(ViTConfig(image_size=16, patch_size=8, **SMALL)).train()
    assert count(model, pixel_values=torch.randn(5, 3, 16, 16), labels=torch.zeros(5, dtype=torch.long)) == 5


def test_scalars_are_not_counted_as_samples():
    class Model(nn.Module):
        def forward(self, num_items_in_batch, x):
            return x

    assert count(Model(), num_items_in_batch=torch.tensor(9), x=torch.randn(3, 2)) == 3


def test_evaluation_is_not_counted(llama):
    with torch.no_grad():
        assert count(llama, input_ids=IDS) == 0
        llama.eval()
        assert count(llama, input_ids=IDS) == 0


def test_training_in_eval_mode_is_counted(llama):
    assert count(llama.eval(), input_ids=IDS) == 12


def test_token_count_accumulates_until_read(llama):
    counter = TokenCounter(llama)
    counter.attach()
    counter.attach()
    llama(input_ids=IDS, attention_mask=MASK)
    llama(input_ids=IDS)
    assert counter.end_step().tokens == 19
    assert counter.end_step().tokens == 0
    llama(input_ids=IDS, attention_mask=MASK)
    assert counter.end_step(wait=True).tokens == 7
    counter.detach()
    counter.detach()
    llama(input_ids=IDS)
    assert counter.end_step().tokens == 0
    assert not llama._forward_pre_hooks


def test_counting_causes_no_graph_breaks(llama):
    graphs = []

    def backend(graph, inputs):
        graphs.append(graph)
        return graph

    counter = TokenCounter(llama)
    counter.attach()
    compiled = torch.compile(llama, backend=backend, fullgraph=True)
    for _ in range(3):
        compiled(input_ids=IDS, attention_mask=MASK)
    assert counter.end_step().tokens == 21
    assert len(graphs) == 1


class Doubler(nn.Module):
    def forward(self, batch):
        return 2 * batch["input_ids"]


def test_compiled_pass_is_counted_before_the_next_one_overwrites_its_outputs():
    def like_cuda_graphs(graph, _):
        previous = []

        def run(*inputs):
            for output in previous:
                output.data.zero_()
            outputs = graph(*inputs)
            previous[:] = [output for output in outputs if not any(output is one for one in inputs)]
            return outputs

        return run

    class Masked(nn.Embedding):
        def forward(self, input_ids, attention_mask):
            return (super().forward(input_ids) * attention_mask[..., None]).sum()

    model = Masked(2, 4)
    counter = TokenCounter(model)
    counter.attach()
    loss_of = torch.compile(lambda ids: model(input_ids=ids, attention_mask=ids.ne(0)), backend=like_cuda_graphs)
    for _ in range(2):
        for ids in ([[1, 1, 1, 1]], [[1, 1, 0, 0]], [[0, 0, 0, 0]]):
            loss_of(torch.tensor(ids)).backward()
        assert counter.end_step().tokens == 6


@pytest.mark.parametrize("fullgraph", [True, False])
@pytest.mark.parametrize("way", ["wrapped", "in place", "function", "group"])
def test_compiled_passes_are_counted_outside_the_graph(way, fullgraph):
    torch.compiler.reset()
    graphs, model = [], Doubler()
    options = {"backend": lambda graph, inputs: graphs.append(graph) or graph, "fullgraph": fullgraph}
    group = ModelGroup({"model": model})
    if way == "group":
        group.relay_inputs()
    counter = TokenCounter(group if way == "group" else model)
    counter.attach()
    if way == "in place":
        model.compile(**options)
        compiled = model
    else:
        compiled = torch.compile((lambda batch: model(batch)) if way == "function" else model, **options)
    for num_passes in (1, 12, 2):
        for _ in range(num_passes):
            compiled(BatchEncoding({"input_ids": IDS, "attention_mask": MASK}))
        assert counter.end_step().tokens == 7 * num_passes
    assert [[node.op for node in one.graph.nodes] for one in graphs] == [["placeholder", "call_function", "output"]]
    with torch.no_grad():
        compiled({"input_ids": IDS})
    assert counter.end_step().tokens == 0


def test_skipped_step_is_not_counted(llama):
    counter = TokenCounter(llama)
    counter.attach()
    llama(input_ids=IDS)
    assert counter.skip_step()
    llama(input_ids=IDS, attention_mask=MASK)
    assert counter.end_step() == (1, 7)
    assert counter.flush() == (0, 0)


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda model: pickle.loads(pickle.dumps(model))])
def test_copy_of_a_model_works_and_is_not_counted(duplicate):
    model = torch.nn.Linear(2, 2)
    counter = TokenCounter(model)
    counter.attach()
    assert b"TokenCounter" not in pickle.dumps(model)
    assert torch.equal(duplicate(model)(torch.ones(3, 2)), model(torch.ones(3, 2)))
    assert counter.end_step().tokens == 3


def test_copy_of_a_model_keeps_the_hooks_of_the_script():
    model = torch.nn.Identity()
    earlier = model.register_forward_pre_hook(lambda _, inputs: inputs[0] + 1)
    TokenCounter(model).attach()
    model.register_forward_pre_hook(lambda _, args, kwargs: ((args[0] * 2,), kwargs), with_kwargs=True)
    twin = copy.deepcopy(model)
    earlier.remove()
    assert (twin(torch.ones(1)).item(), model(torch.ones(1)).item()) == (4, 2)


@pytest.mark.parametrize(("ids", "mask"), [("ids", "mask"), ("input_ids", "attention_mask")])
def test_prompts_and_completions_are_counted(llama, ids, mask):
    batch = {f"prompt_{ids}": IDS, f"prompt_{mask}": MASK, f"completion_{ids}": IDS[:1], f"completion_{mask}": MASK[:1]}
    llama.forward = lambda *_: None  # TRL redirects this to its loss function
    assert count(llama, llama, {**batch, "tool_mask": MASK}, None) == 7 + 4
