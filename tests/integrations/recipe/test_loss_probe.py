"""Tests the measurement of whether a loss compares examples, and the weight of a part without labels."""

from contextlib import closing

import pytest
import torch
from torch import nn
from torch.nn import functional
from trainers import make_model, mixtral
from transformers import CLIPConfig, CLIPModel

from hf_diloco.data.readers.batch import Batch, Part
from hf_diloco.integrations.shared.division.probe import Finding, LossProbe
from hf_diloco.integrations.shared.division.weights import PartWeights

pytestmark = pytest.mark.fast

SIZE = 8
LABELS = torch.arange(SIZE) % 5


class Opaque(torch.autograd.Function):
    forward = staticmethod(lambda context, value: value.clone())
    backward = staticmethod(lambda context, gradient: gradient)


def in_batch_negatives(a, b):
    return functional.cross_entropy(functional.normalize(a) @ functional.normalize(b).T * 20, torch.arange(SIZE))


def measure(model, loss_of, *, may_differentiate=True):
    with closing(LossProbe(model, may_differentiate=may_differentiate)) as probe:
        loss = loss_of()
        state = torch.get_rng_state()
        finding = probe.measure(loss, SIZE)
    assert torch.equal(state, torch.get_rng_state())
    assert all(one.grad is None for one in model.parameters())
    loss.backward()
    assert all(one.grad is None or one.grad.isfinite().all() for one in model.parameters())
    return finding


@pytest.mark.parametrize(
    ("loss_of", "finding"),
    [
        (functional.mse_loss, Finding.AVERAGES),
        (functional.l1_loss, Finding.AVERAGES),
        (lambda a, b: functional.cross_entropy(a, LABELS, torch.arange(1.0, 6)), Finding.AVERAGES),
        (lambda a, b: functional.kl_div(a.log_softmax(1), b.softmax(1), reduction="batchmean"), Finding.AVERAGES),
        (lambda a, b: (1 - functional.cosine_similarity(a, b)).mean(), Finding.AVERAGES),
        (lambda a, b: -functional.logsigmoid(a.sum(1) - b.sum(1)).mean(), Finding.AVERAGES),
        (in_batch_negatives, Finding.COMPARES),
        (lambda a, b: a.square().mean() + 0 * in_batch_negatives(a, b), Finding.COMPARES),
        (lambda a, b: (a @ b.T - 99 * torch.eye(SIZE)).max(1).values.mean(), Finding.COMPARES),
        (lambda a, b: functional.relu(2 - a.std(0)).mean(), Finding.COMPARES),
        (lambda a, b: 1 - (a.sigmoid() * (b > 0)).sum() / (a.sigmoid().sum() + (b > 0).sum()), Finding.COMPARES),
        (lambda a, b: functional.mse_loss(a, b, reduction="sum") / 2, Finding.SUMS),
        (lambda a, b: Opaque.apply(a).square().mean(), Finding.UNKNOWN),
    ],
)
@pytest.mark.parametrize("layout", ["separate", "concatenated", "interleaved"])
def test_finding(loss_of, finding, layout):
    torch.manual_seed(0)
    model, inputs = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 5)), torch.randn(2 * SIZE, 3)
    outputs = {
        "separate": lambda: map(model, inputs.chunk(2)),
        "concatenated": lambda: model(inputs).chunk(2),
        "interleaved": lambda: model(inputs).view(SIZE, 2, -1).unbind(1),
    }[layout]
    assert measure(model, lambda: loss_of(*outputs())) is finding


def test_model_that_compares_examples_in_its_forward_method():
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    clip = CLIPModel(CLIPConfig(text_config=sizes, vision_config=sizes | {"image_size": 8, "patch_size": 4}))
    inputs = {"input_ids": torch.randint(99, (SIZE, 4)), "pixel_values": torch.randn(SIZE, 3, 8, 8)}
    assert measure(clip, lambda: clip(**inputs, return_loss=True).loss) is Finding.COMPARES


def test_language_model_is_measured_only_if_its_loss_reads_hidden_states():
    ids, model, experts = torch.randint(64, (SIZE, 4)), make_model(), mixtral(0)

    def embedding_loss():
        hidden = model(ids, output_hidden_states=True).hidden_states[-1]
        return in_batch_negatives(hidden[:, 0], hidden[:, 1])

    assert measure(experts, lambda: experts(ids, labels=ids, output_router_logits=True).loss) is Finding.KNOWN
    assert measure(model, embedding_loss) is Finding.COMPARES
    model.zero_grad()
    assert measure(model, embedding_loss, may_differentiate=False) is Finding.UNKNOWN


@pytest.mark.parametrize("is_by_hand", [False, True])
def test_part_without_labels_has_no_gradient(is_by_hand):
    logits, labels = torch.randn(2, 5, requires_grad=True), torch.full((2,), -100)
    losses = functional.cross_entropy(logits, labels, reduction="none" if is_by_hand else "mean")
    loss = (losses + 0 * logits.sum(1)).sum() / (labels >= 0).sum() if is_by_hand else losses
    PartWeights(has_known_loss=False).weighted(loss, Batch(None, 0, (), 0, Part(0.25, 0.25))).backward()
    assert not logits.grad.any()
