"""Tests the measurement of whether a loss compares examples."""

from contextlib import closing

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn import functional
from torch.utils._python_dispatch import TorchDispatchMode
from trainers import make_model, mixtral
from transformers import CLIPConfig, CLIPModel, XLMRobertaConfig, XLMRobertaForMaskedLM

from hf_diloco.integrations.shared.division import probe as probe_module
from hf_diloco.integrations.shared.division.probe import Finding, LossProbe

pytestmark = pytest.mark.fast

SIZE = 8
LABELS = torch.arange(SIZE) % 5


class Opaque(torch.autograd.Function):
    forward = staticmethod(lambda context, value: value + 0)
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
        (lambda a, b: -torch.sum(a.log_softmax(1) * b.softmax(1)), Finding.SUMS),
        (lambda a, b: -torch.sum(a.log_softmax(1) * b.softmax(1)) / SIZE, Finding.AVERAGES),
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


def test_language_model_is_measured_unless_the_loss_is_its_own():
    ids, model, experts = torch.randint(64, (SIZE, 4)), make_model(), mixtral(0)

    def embedding_loss():
        hidden = model(ids, output_hidden_states=True).hidden_states[-1]
        return in_batch_negatives(hidden[:, 0], hidden[:, 1])

    assert measure(experts, lambda: experts(ids, labels=ids, output_router_logits=True).loss) is Finding.AVERAGES
    assert measure(model, embedding_loss) is Finding.COMPARES
    model.zero_grad()
    assert measure(model, embedding_loss, may_differentiate=False) is Finding.UNKNOWN


@pytest.mark.parametrize("max_values", [SIZE * 64, 2**20], ids=["large logits", "small logits"])
def test_logits_are_not_trusted_by_the_name_of_their_layer(monkeypatch, max_values):
    monkeypatch.setattr(probe_module, "MAX_MEASURED_VALUES", max_values)
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
    model, ids = XLMRobertaForMaskedLM(XLMRobertaConfig(vocab_size=64, **sizes)), torch.randint(4, 64, (2, SIZE, 4))

    def retrieval_loss():
        return in_batch_negatives(*(model(one).logits.relu().log1p().amax(1) for one in ids))

    def token_loss():
        return functional.cross_entropy(model(ids[0]).logits.flatten(0, 1), ids[1].flatten())

    assert measure(model, retrieval_loss) is Finding.COMPARES
    model.zero_grad()
    assert measure(model, token_loss) is Finding.AVERAGES


@pytest.mark.parametrize(
    ("loss_of", "finding"),
    [
        (functional.mse_loss, Finding.AVERAGES),
        (lambda a, b: (a - b).square().mean(dim=1).mean(), Finding.AVERAGES),
        (lambda a, b: -a.log_softmax(-1).gather(1, LABELS[:, None])[LABELS > 0].mean(), Finding.AVERAGES),
        (in_batch_negatives, Finding.COMPARES),
        (lambda a, b: (a[:, None] - b[None]).square().sum(-1).mean(), Finding.COMPARES),
        (lambda a, b: functional.relu(2 - a.std(0)).mean(), Finding.COMPARES),
        (lambda a, b: a.logsumexp(1).log_softmax(0).mean(), Finding.COMPARES),
        (lambda a, b: 1 - (a.sigmoid() * (b > 0)).sum() / (a.sigmoid().sum() + (b > 0).sum()), Finding.COMPARES),
    ],
)
def test_finding_for_large_outputs(monkeypatch, loss_of, finding):
    monkeypatch.setattr(probe_module, "MAX_MEASURED_VALUES", SIZE)
    model, inputs = nn.Linear(3, 5), torch.randn(2, SIZE, 3)
    assert measure(model, lambda: loss_of(*map(model, inputs))) is finding


@pytest.mark.parametrize(
    ("loss_of", "finding"), [(functional.mse_loss, Finding.AVERAGES), (in_batch_negatives, Finding.COMPARES)]
)
def test_loss_is_measured_behind_ddp(loss_of, finding):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        model = nn.Linear(3, 5)
        parallel = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
        assert measure(model, lambda: loss_of(*parallel(torch.randn(2 * SIZE, 3)).chunk(2))) is finding
    finally:
        dist.destroy_process_group()


class PeakMemory(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.live, self.num_bytes = {}, 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **(kwargs or {}))
        if isinstance(result, torch.Tensor):
            self.live[StorageWeakRef(result.untyped_storage())] = result.untyped_storage().nbytes()
        self.live = {storage: size for storage, size in self.live.items() if not storage.expired()}
        self.num_bytes = max(self.num_bytes, sum(self.live.values()))
        return result


@pytest.mark.parametrize("has_head", [True, False])
def test_probe_does_not_copy_large_logits(has_head):
    ids, model = torch.randint(4096, (SIZE, 64)), nn.Sequential(nn.Embedding(4096, 8), nn.Linear(8, 4096))

    def loss_of():
        logits = model(ids) if has_head else model[0](ids) @ model[0].weight.T
        return functional.cross_entropy(logits.flatten(0, 1), ids.flatten())

    with PeakMemory() as plain:
        loss_of().backward()
    model.zero_grad()
    with PeakMemory() as probed:
        assert measure(model, loss_of) is Finding.AVERAGES
    assert probed.num_bytes <= 1.05 * plain.num_bytes


def test_offloaded_activations_are_left_for_the_backward_pass():
    model = nn.Linear(3, 5)

    def loss_of():
        # As in TRL, each tensor can be fetched once.
        with torch.autograd.graph.saved_tensors_hooks(lambda tensor: [tensor.detach()], list.pop):
            return functional.cross_entropy(model(torch.randn(SIZE, 3)), LABELS)

    assert measure(model, loss_of) is Finding.UNKNOWN
