"""Tests the value and the weight of a loss on a part of a batch, which may lack labels."""

from contextlib import closing, nullcontext

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from transformers import BertConfig, BertForMaskedLM

from hf_diloco.data.readers.batch import Batch, Part
from hf_diloco.integrations.shared.division.weights import PartWeights

pytestmark = pytest.mark.fast

HALF = Batch(None, 0, (), 0, Part(0.5, 0.5))
NO_LABELS, ONE_LABEL, THREE_LABELS = torch.tensor([[-100] * 4, [1, -100, -100, -100], [0, 2, -100, 4]])


def log_probs(logits, labels):
    return logits.log_softmax(-1).gather(1, labels.clamp(min=0)[:, None])[:, 0]


def masked(logits, labels):
    return log_probs(logits, labels) * (labels >= 0)


COUNTED_LOSSES = [
    functional.cross_entropy,
    nn.CrossEntropyLoss(torch.ones(5), label_smoothing=0.1),
    lambda logits, labels: -masked(logits, labels).sum() / (labels >= 0).sum(),
    lambda logits, labels: -(masked(logits, labels).sum() / (labels >= 0).float().sum()),
    lambda logits, labels: 0 - torch.div(masked(logits, labels).sum(), (labels >= 0).sum().item()),
    lambda logits, labels: functional.cross_entropy(logits, labels, reduction="sum") / (labels >= 0).sum() / 4,
    lambda logits, labels: functional.cross_entropy(logits[labels >= 0], labels[labels >= 0]),
]
OTHER_LOSSES = [
    lambda logits, labels: -log_probs(logits, labels)[labels >= 0].mean(),
    lambda logits, labels: functional.mse_loss(logits[labels >= 0, 0], labels[labels >= 0].float()),
    lambda logits, labels: 0 * logits.mean() - masked(logits, labels).sum() / (labels >= 0).sum(),
]


def train(weights, loss):
    weights.watch.stop()
    weights.watch.narrow()
    weighted = weights.weighted(loss, HALF)
    weighted.backward()
    return weighted


@pytest.mark.parametrize("loss_of", COUNTED_LOSSES + OTHER_LOSSES)
def test_part_without_labels_has_a_loss_and_a_gradient_of_zero(loss_of):
    weights = PartWeights(model := nn.Linear(3, 5))
    with closing(weights.watch):
        train(weights, loss := loss_of(model(torch.randn(4, 3)), NO_LABELS))
    assert loss == 0
    assert not model.weight.grad.any()


@pytest.mark.parametrize("loss_of", COUNTED_LOSSES)
@pytest.mark.parametrize("offloads", [False, True])
def test_part_is_weighted_by_its_labels(loss_of, offloads):
    model, inputs = nn.Linear(3, 5), torch.randn(4, 3)
    expected = loss_of(model(inputs), THREE_LABELS)
    weights = PartWeights(model)
    # As in TRL, an offloaded tensor can be fetched once.
    hooks = torch.autograd.graph.saved_tensors_hooks(lambda tensor: [tensor.detach()], list.pop)
    with closing(weights.watch), hooks if offloads else nullcontext():
        train(weights, loss_of(model(inputs), ONE_LABEL))
        weighted = train(weights, loss := loss_of(model(inputs), THREE_LABELS))
    assert loss == expected
    torch.testing.assert_close(weighted, expected * (3 / 4) / (1 / 2))


def test_nan_of_the_model_stays_visible():
    weights = PartWeights(model := nn.Linear(3, 5))
    with closing(weights.watch):
        assert functional.cross_entropy(model(torch.full((4, 3), torch.nan)), ONE_LABEL).isnan()


@pytest.mark.parametrize("use_reentrant", [None, False, True])
def test_loss_inside_a_model_is_followed_from_its_last_layer(use_reentrant):
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model, ids = BertForMaskedLM(BertConfig(vocab_size=5, **sizes)), torch.ones(2, 2, dtype=torch.long)
    if use_reentrant is not None:
        model.activation_checkpointing_enable({"use_reentrant": use_reentrant})
    weights = PartWeights(model)
    with closing(weights.watch):
        for _ in range(3):
            train(weights, loss := model(ids, labels=NO_LABELS.view(2, 2)).loss)
            assert loss == 0
            assert not torch.overrides.has_torch_function([ids])
        assert not model.bert.encoder.layer[0].output.dense._forward_hooks
    assert not any(one.grad.any() for one in model.parameters() if one.grad is not None)


def test_evaluation_and_recomputation_are_not_watched():
    weights = PartWeights(model := nn.Linear(3, 5))
    with closing(weights.watch):
        train(weights, checkpoint(model, torch.randn(4, 3), use_reentrant=False).square().mean())
        assert not torch.overrides.has_torch_function([model.weight])
        with torch.no_grad():
            assert functional.cross_entropy(model(torch.randn(4, 3)), NO_LABELS).isnan()


def test_loss_after_a_compiled_model_is_followed_without_compiling_again():
    graphs = []
    model = nn.Sequential(nn.Linear(3, 5))
    compiled = torch.compile(model, fullgraph=True, backend=lambda graph, _: graphs.append(graph) or graph.forward)
    weights = PartWeights(model, [compiled])
    with closing(weights.watch):
        for _ in range(2):
            logits = compiled(torch.randn(4, 3)) - compiled(torch.randn(4, 3))
            train(weights, loss := functional.cross_entropy(logits, NO_LABELS))
            assert loss == 0
    assert len(graphs) == 1
