"""Emulates NCCL collectives by running them synchronously with gloo on the tensors' host memory."""

import functools
import warnings

import torch
import torch.distributed as dist
import wrapt

from cuda_emulator.native import on_host
from cuda_emulator.operators import map_tensors, tensors_in
from cuda_emulator.streams import current_stream, launch

_OPERATORS = (
    "allreduce_", "allreduce_coalesced_", "broadcast_", "reduce_", "scatter_", "gather_", "barrier", "allgather_",
    "_allgather_base_", "allgather_into_tensor_coalesced_", "reduce_scatter_", "_reduce_scatter_base_",
    "reduce_scatter_tensor_coalesced_", "alltoall_", "alltoall_base_",
)  # fmt: skip
_c10d = torch.library.Library("c10d", "IMPL")
_init_process_group = dist.init_process_group


def install():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about overriding a kernel
        for name in _OPERATORS:
            _c10d.impl(name, functools.partial(_run, name), "CUDA", allow_override=True)
    dist.init_process_group = _init_gloo
    wrapt.register_post_import_hook(_keep_tensors_on_device, "deepspeed.comm.torch")


def _keep_tensors_on_device(module):
    """Keep DeepSpeed from copying the arguments of a collective to the host and back, which it does only for gloo."""
    module._needs_cpu_staging = lambda *args, **kwargs: False


def _init_gloo(backend=None, *args, device_id=None, **kwargs):
    return _init_process_group("gloo", *args, **kwargs)


def _run(name, *args):
    tensors = tensors_in(args)
    if not all(tensor.is_cuda for tensor in tensors):
        raise RuntimeError(f"{name}: tensors must be CUDA tensors")
    hosts = {id(tensor): on_host(tensor) for tensor in tensors}
    if name == "_allgather_base_":  # NCCL checks only the sizes, but gloo also compares the shapes.
        hosts = {key: host.view(-1) for key, host in hosts.items()}
    originals = {id(hosts[id(tensor)]): tensor for tensor in tensors}
    result = getattr(torch.ops.c10d, name).default(*map_tensors(lambda tensor: hosts[id(tensor)], args))
    dist.Work.unbox(result[-1] if isinstance(result, tuple) else result).wait()
    launch(current_stream(tensors[0].device), tensors, [])
    return map_tensors(lambda host: originals.get(id(host), host), result)
