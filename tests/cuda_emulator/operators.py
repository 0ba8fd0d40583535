"""Runs the operators of CUDA tensors on the CPU."""

import functools
import warnings
import weakref

import torch
import xxhash
from torch import Tensor

from cuda_emulator.faults import call_site, report
from cuda_emulator.native import device_index, library, on_host
from cuda_emulator.streams import Transfer, current_stream, forget_block, launch, lock, record_stream, transfers

_SYNCHRONIZING = {
    "_local_scalar_dense", "nonzero", "equal", "masked_select", "_unique2", "unique_consecutive", "bincount",
}  # fmt: skip
_TAKE_CPU_INDICES = {"index", "index_put_", "_index_put_impl_"}
_NATIVE = {  # in device.cpp
    "empty.memory_format", "empty_strided", "resize_", "set_.source_Storage_storage_offset", "as_strided", "view",
    "unfold", "_reshape_alias",
}  # fmt: skip
free_bytes = float("inf")  # A test may limit the temporary tensors of downloads.
_registrations = []  # an operator stays registered while its Library is alive
_resize_storage = torch.UntypedStorage.resize_


def install():
    fallback = torch.library.Library("_", "IMPL")
    fallback.fallback(_run, "CUDA")
    aten = torch.library.Library("aten", "IMPL")
    own = {"copy_": _copy, "set_.source_Storage": _set_storage}
    with warnings.catch_warnings(action="ignore"):  # about overriding a kernel
        for name in _real_kernels() - _NATIVE - own.keys():
            aten.impl(name, functools.partial(_run_named, name), "CUDA", allow_override=True)
        for name, kernel in own.items():
            aten.impl(name, kernel, "CUDA", allow_override=True)
    _registrations.extend([fallback, aten])
    Tensor.record_stream = record_stream
    torch.UntypedStorage.resize_ = _resize
    torch.serialization.register_package(0, lambda storage: None, _load_storage)


def _real_kernels():
    """Return the names of the operators that have a kernel for real GPUs. A CPU build of PyTorch has none."""
    names = torch._C._dispatch_get_registrations_for_dispatch_key("CUDA")
    return {name.removeprefix("aten::") for name in names if name.startswith("aten::")}


def _run_named(name, *args, **kwargs):
    packet, _, overload = name.partition(".")
    return _run(getattr(getattr(torch.ops.aten, packet), overload or "default"), *args, **kwargs)


def tensors_in(value):
    if isinstance(value, list | tuple):
        return [tensor for item in value for tensor in tensors_in(item)]
    return [value] if isinstance(value, Tensor) else []


def map_tensors(function, value):
    if isinstance(value, list | tuple):
        return (list if isinstance(value, list) else tuple)(map_tensors(function, item) for item in value)
    return function(value) if isinstance(value, Tensor) else value


@functools.cache
def _describe(op):
    """Return the name of an operator and the names of its arguments, its mutated arguments and its outputs."""
    arguments = op._schema.arguments
    mutated = [one.name for one in arguments if one.alias_info and one.alias_info.is_write]
    outputs = [one.name for one in arguments if one.is_out]
    return op._schema.name.partition("::")[2], [one.name for one in arguments], mutated, outputs


def _run(op, *args, **kwargs):
    name, argument_names, mutated, outputs = _describe(op)
    given = dict(zip(argument_names, args, strict=False), **kwargs)
    tensors = tensors_in(list(given.values()))
    reads = [tensor for tensor in tensors if tensor.is_cuda]
    writes = tensors_in([given.get(argument) for argument in mutated])
    device = reads[0].device if reads else torch.device("cuda", device_index(kwargs.get("device")))
    for tensor in tensors:
        is_exempt = tensor.is_cpu and (tensor.dim() == 0 or name in _TAKE_CPU_INDICES)
        if tensor.device != device and (not is_exempt or any(tensor is written for written in writes)):
            raise RuntimeError(f"Expected all tensors to be on the same device, but found {device} and {tensor.device}")

    hosts = {id(tensor): on_host(tensor) for tensor in reads}
    for tensor in tensors_in([kwargs.get(argument) for argument in outputs]):
        if not tensor.numel():  # the operator will resize it, which an alias does not allow
            hosts[id(tensor)] = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
    args, values = map_tensors(lambda tensor: hosts.get(id(tensor), tensor), (args, list(kwargs.values())))
    result = _compute(op, name, args, dict(zip(kwargs, values, strict=True)))
    for tensor in writes:
        if hosts[id(tensor)].shape != tensor.shape:
            on_host(tensor.resize_(hosts[id(tensor)].shape)).copy_(hosts[id(tensor)])
    originals = {id(hosts[id(tensor)]): tensor for tensor in reads}

    def to_device(host):
        if id(host) not in originals:
            tensor = torch.empty_strided(host.shape, host.stride(), dtype=host.dtype, device=device)
            on_host(tensor).copy_(host)
            originals[id(host)] = tensor
            writes.append(tensor)
        return originals[id(host)]

    result = map_tensors(to_device, result)
    stream = current_stream(device)
    launch(stream, reads, writes)
    if name in _SYNCHRONIZING:
        stream.synchronize()
    return result


def _compute(op, name, args, kwargs):
    if "device" in kwargs:
        kwargs["device"] = torch.device("cpu")
    if name.startswith("bitwise") and op._overloadname.startswith("Tensor") and "Scalar" not in op._overloadname:
        args = [torch.tensor(one) if isinstance(one, int) else one for one in args]  # the dispatcher unwraps scalars
    if name == "histc" and not args[0].is_floating_point():  # only CUDA implements it for integers
        return op(args[0].float(), *args[1:]).to(args[0].dtype)
    return op(*args, **kwargs)


def _copy(target, source, non_blocking=False):
    if not source.is_cuda:
        _upload(target, source, non_blocking and source.is_pinned())
    elif not target.is_cuda:
        _download(target, source, non_blocking and target.is_pinned())
    else:
        stream, other = current_stream(source.device), current_stream(target.device)
        stream.wait_stream(other)
        launch(stream, [source], [target])
        other.wait_stream(stream)
        on_host(target).copy_(on_host(source))
    return target


def _upload(target, source, is_async):
    stream = current_stream(target.device)
    tick = launch(stream, [], [target])
    if not is_async:
        if source.numel():
            stream.synchronize()
        on_host(target).copy_(source)
        return
    site = call_site()
    address = source.untyped_storage().data_ptr()
    storage = weakref.ref(source.untyped_storage())  # freeing is safe: PyTorch reuses the block only after the copy
    dtype = source.dtype
    view = (source.storage_offset(), source.shape, source.stride())

    def check_source():
        alive = storage()
        if alive is not None and _fingerprint(torch.empty(0, dtype=dtype, device="cpu").set_(alive, *view)) != before:
            report("changed source", site)

    with lock:
        for index, earlier in enumerate(transfers):  # this stream sees the downloads that it is ordered after
            if earlier.target_address == address and stream.is_after(earlier.stream_id, earlier.tick):
                earlier.complete()
                transfers[index] = Transfer(earlier.stream_id, earlier.tick, lambda: None)
        on_host(target).copy_(source)
        before = _fingerprint(source)
        transfers.append(Transfer(stream.stream_id, tick, check_source))


def _download(target, source, is_async):
    stream = current_stream(source.device)
    needs_temporary = not source.is_contiguous() or (is_async and source.dtype != target.dtype)
    if needs_temporary and target.nbytes > free_bytes:
        raise torch.OutOfMemoryError("CUDA out of memory, for the temporary tensor of a copy")
    with lock:
        tick = launch(stream, [source], [])
        if is_async:
            values = on_host(torch.empty_like(source)).copy_(on_host(source))  # counts as device memory
            target = target.data
            target.fill_(float("nan") if target.is_floating_point() else -1 if target.dtype.is_signed else 1)
            address = target.untyped_storage().data_ptr()
            transfers.append(Transfer(stream.stream_id, tick, lambda: target.copy_(values), address))
            return
    if target.numel():
        stream.synchronize()
    target.copy_(on_host(source))


def _fingerprint(tensor):
    return xxhash.xxh3_64_intdigest(tensor.detach().contiguous().view(-1).view(torch.uint8).numpy().data)


def _set_storage(tensor, storage):
    return tensor.set_(storage.untyped(), 0, (storage.nbytes() // tensor.itemsize,), (1,))


def _resize(storage, num_bytes):
    if storage.device.type != "cuda":
        return _resize_storage(storage, num_bytes)
    forget_block(storage)
    library.resize_device_storage(storage._cdata, num_bytes)
    return storage


def _load_storage(storage, location):
    """Move a storage to the device for ``torch.load``. A CPU build cannot construct a CUDA storage directly."""
    if not location.startswith("cuda"):
        return None
    return torch.empty(0, dtype=torch.uint8).set_(storage).to(location).untyped_storage()
