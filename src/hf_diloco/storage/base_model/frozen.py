"""Tells a base model that was loaded in another dtype from another checkpoint of the same architecture.

A tolerance on the distance between two tensors cannot do that, because light fine-tuning moves them less than rounding
to bf16 does. But rounding never changes a sign bit, and changes small values very little, whereas training moves small
and large values alike. So all sign bits must be equal, and each value of a sample must be within its rounding error.
"""

import base64
import math
import struct
from collections.abc import Collection, Sequence

import numpy as np
import torch
import xxhash
from torch import Tensor, nn

from hf_diloco.protocol.traits import FrozenTensor, HalfDtype

_HALF_DTYPES: dict[HalfDtype, torch.dtype] = {"bfloat16": torch.bfloat16, "float16": torch.float16}
_INTEGER_VIEWS = {torch.bfloat16: torch.int16, torch.float16: torch.int16, torch.float32: torch.int32}
_NUM_CHUNK_VALUES = 1 << 20
_NUM_SAMPLED_VALUES = 32


def describe_frozen(name: str, tensor: Tensor, shape: tuple[int, ...], digest: bytes) -> FrozenTensor:
    """Describe a whole tensor on any device, given the digest of its exact values."""
    exact = FrozenTensor(name, shape, str(tensor.dtype).removeprefix("torch."), digest[:8].hex())
    if tensor.dtype not in _INTEGER_VIEWS or type(tensor) not in (Tensor, nn.Parameter):
        return exact
    values = tensor.detach().reshape(-1)
    signs = xxhash.xxh3_64()

    # FSDP2, DeepSpeed and PEFT upcast weights that were loaded in half precision, which only their values show.
    rounded_to = [half for half, dtype in _HALF_DTYPES.items() if tensor.dtype in (dtype, torch.float32)]
    for part in torch.split(values, _NUM_CHUNK_VALUES):
        chunk = part.cpu()
        signs.update(np.packbits(chunk.view(_INTEGER_VIEWS[chunk.dtype]).numpy() < 0).tobytes())
        rounded_to = [half for half in rounded_to if _is_exact_in(chunk, _HALF_DTYPES[half])]

    # An odd stride does not stay in one column.
    stride = len(values) // _NUM_SAMPLED_VALUES | 1
    sample = values[::stride][:_NUM_SAMPLED_VALUES].cpu().tolist()
    encoded = base64.b64encode(struct.pack(f"<{len(sample)}f", *sample)).decode()
    return exact._replace(signs=signs.hexdigest(), sample=encoded, rounded_to=tuple(rounded_to))


def _is_exact_in(values: Tensor, dtype: torch.dtype) -> bool:
    return values.dtype == dtype or torch.equal(values.to(dtype).float(), values)


def frozen_difference(own: Sequence[FrozenTensor], shared: Sequence[FrozenTensor]) -> str | None:
    """Describe the first difference from the run's tensors that a dtype does not explain, or return ``None``."""
    own_by_name = {tensor.name: tensor for tensor in own}
    if unmatched := own_by_name.keys() ^ {tensor.name for tensor in shared}:
        name = min(unmatched)
        return f"only {'this learner' if name in own_by_name else 'the run'} has {name!r}"
    loaded_as = _loaded_as(own) | _loaded_as(shared)
    for tensor in shared:
        if difference := _tensor_difference(own_by_name[tensor.name], tensor, loaded_as):
            return f"{tensor.name!r} {difference}"
    return None


def _loaded_as(tensors: Sequence[FrozenTensor]) -> set[HalfDtype]:
    """Return the types that loading may have rounded a model to. A small tensor can fit one by chance, as ones do."""
    floats = [tensor for tensor in tensors if tensor.signs]
    largest = max(floats, key=lambda tensor: math.prod(tensor.shape), default=None)
    telling = [tensor for tensor in floats if tensor is largest or tensor.dtype in _HALF_DTYPES]
    return {half for tensor in telling for half in tensor.rounded_to}


def _tensor_difference(own: FrozenTensor, shared: FrozenTensor, loaded_as: set[HalfDtype]) -> str | None:
    if own.shape != shared.shape:
        return f"has the shape {own.shape} instead of {shared.shape}"
    if own.digest == shared.digest:
        return None
    if not (own.digest and shared.digest):
        return f"belongs to the adapter only {'in the run' if own.digest else 'on this learner'}"

    # Equal roundings of one checkpoint would have given equal digests.
    roundings = loaded_as & {*own.rounded_to, *shared.rounded_to} if own.rounded_to != shared.rounded_to else set()
    for value, expected in zip(_sampled_values(own), _sampled_values(shared), strict=False):
        if abs(value - expected) > _rounding_error(max(abs(value), abs(expected)), roundings):
            return f"holds {value:.9g} ({own.dtype}) instead of {expected:.9g} ({shared.dtype})"
    if roundings and own.signs == shared.signs:
        return None
    return f"has the digest {own.digest} ({own.dtype}) instead of {shared.digest} ({shared.dtype})"


def _sampled_values(tensor: FrozenTensor) -> list[float]:
    return [value for (value,) in struct.iter_unpack("<f", base64.b64decode(tensor.sample))]


def _rounding_error(magnitude: float, roundings: Collection[HalfDtype]) -> float:
    """Return half of the distance between neighboring values at this magnitude, summed over the given types."""
    error = 0.0
    for half in roundings:
        limits = torch.finfo(_HALF_DTYPES[half])
        _, exponent = math.frexp(max(magnitude, limits.smallest_normal))
        error += math.ldexp(limits.eps, exponent - 2)
    return error
