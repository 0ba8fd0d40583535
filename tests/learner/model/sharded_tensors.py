"""Worker script for a four-rank test that compares DTensor reads and writes with ``full_tensor()``.

``full_tensor()`` is the reference because ``save_pretrained`` uses it. Usage: ``python sharded_tensors.py STORE RANK``.
"""

import itertools
import os
import sys

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.distributed.tensor.placement_types import _StridedShard

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.errors import UnsupportedError
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.ranks.agreement import SeveralRanks

PLAIN = [Replicate(), Shard(0), Shard(1), Shard(2)]
PACKED = [_StridedShard(dim, split_factor=2) for dim in range(3)]


def model_of(**tensors):
    model = nn.Module()
    for name, tensor in tensors.items():
        model.register_parameter(name, nn.Parameter(tensor))
    return model


def every_placement(mesh):
    """Create a model with DTensors for every pair of placements, including uneven and empty shards."""
    pairs = itertools.product(PLAIN + PACKED, repeat=2)
    cases = [((8, 8, 8), (first, second)) for first, second in pairs if first is not second or first in PLAIN]
    cases += [(shape, pair) for shape in ((7, 5, 3), (1, 2, 1)) for pair in itertools.product(PLAIN, repeat=2)]
    cases += [((), (Replicate(), Replicate()))]
    tensors = [distribute_tensor(torch.randn(shape), mesh, pair, src_data_rank=None) for shape, pair in cases]
    return model_of(**{f"tensor_{number}": tensor for number, tensor in enumerate(tensors)})


def tensor_parallel_fsdp(mesh):
    model = nn.Sequential(nn.Linear(6, 10), nn.Linear(10, 6), nn.Linear(6, 3))  # only FSDP2 shards the last
    parallelize_module(model, mesh["tp"], {"0": ColwiseParallel(), "1": RowwiseParallel()})
    return fully_shard(model, mesh=mesh["dp"])


def flat(tensors, fragment):
    pieces = [torch.atleast_1d(tensors[piece.name])[piece.first_row : piece.last_row] for piece in fragment.slices]
    return torch.cat([piece.reshape(-1) for piece in pieces])


def full_tensors(model):
    return {name: parameter.detach().full_tensor().clone() for name, parameter in model.named_parameters()}


def check_reads_and_writes(model, group, num_fragments):
    parameters = ModelParameters(model, group)
    assert parameters.repeats_batch == (dist.get_rank() % 2 == 1)
    fragments = FragmentLayout.build(parameters.shapes, num_fragments).fragments
    assert any(piece.first_row for fragment in fragments for piece in fragment.slices), "no tensor is split"
    ranks = SeveralRanks(group, group)
    ranks.expect([one.num_parameters for one in fragments], [parameters.held_spans(one) for one in fragments])
    before = full_tensors(model)
    corrections = [torch.randn(fragment.num_parameters) for fragment in fragments]
    for fragment, correction in zip(fragments, corrections, strict=True):
        snapshot = parameters.read(fragment)
        buffer = torch.zeros_like(correction) if ranks.rank else correction
        parameters.add_(fragment, ranks.share_fragment(fragment.index, buffer))
        assert ranks.rank or torch.equal(snapshot.result(), flat(before, fragment))
    after = full_tensors(model)
    for fragment, correction in zip(fragments, corrections, strict=True):
        assert torch.equal(flat(after, fragment), flat(before, fragment) + correction)
        assert parameters.holds(fragment, flat(after, fragment))
        parameters.reset_(fragment, flat(before, fragment))
    torch.testing.assert_close(full_tensors(model), before, rtol=0, atol=0)


def check_auxiliary_state(model, group):
    model.requires_grad_(False).register_parameter("trained", nn.Parameter(torch.ones(1)))
    expected = {name: tensor.full_tensor() for name, tensor in model.named_parameters() if name != "trained"}
    parameters = ModelParameters(model, group)
    torch.testing.assert_close(dict(parameters.auxiliary_values()), {} if dist.get_rank() else expected, rtol=0, atol=0)
    read = parameters.read_auxiliary(parameters.auxiliary_tensors())
    if not dist.get_rank():
        torch.testing.assert_close(read(), expected, rtol=0, atol=0)


def check_refusals(mesh, group):
    rank = dist.get_rank()
    own_experts = torch.full((2, 4), float(rank % 2))
    cases = {
        "'experts' differs between ranks 0 and 1": model_of(experts=own_experts),
        "'frozen' differs between ranks 0 and 1": model_of(frozen=own_experts).requires_grad_(False),
        # FSDP2 over experts that were split without a DTensor looks like an ordinary Shard(0).
        "'sharded' differs between ranks 0 and 1": fully_shard(model_of(sharded=own_experts), mesh=mesh["dp"]),
        "Only one of ranks 0 and 2 has the parameter 'stage_0'": model_of(**{f"stage_{rank // 2}": torch.ones(2)}),
        "unsupported placements": model_of(weight=DTensor.from_local(torch.ones(2), mesh, [Partial(), Shard(0)])),
        "unsupported placements ._Strided": model_of(weight=DTensor.from_local(torch.ones(2), mesh, [PACKED[0]] * 2)),
    }
    for message, model in cases.items():
        with pytest.raises(UnsupportedError, match=f"{message}.*use DDP, FSDP2, DeepSpeed ZeRO, context parallelism"):
            ModelParameters(model, group)


def main():
    dist.init_process_group("gloo", init_method=f"file://{sys.argv[1]}", rank=int(sys.argv[2]), world_size=4)
    group = dist.new_group(backend="gloo")
    mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    torch.manual_seed(0)
    check_reads_and_writes(every_placement(mesh), group, num_fragments=70)
    check_reads_and_writes(tensor_parallel_fsdp(mesh), group, num_fragments=5)
    check_auxiliary_state(every_placement(mesh), group)
    check_refusals(mesh, group)
    dist.barrier()
    os._exit(0)  # FSDP2's process groups may abort an orderly exit


if __name__ == "__main__":
    main()
