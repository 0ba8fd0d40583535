"""Converts between named tensors and a payload in safetensors format."""

from collections.abc import Mapping

import torch
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor

from hf_diloco.errors import MessageError


def pack_tensors(values: Mapping[str, Tensor]) -> Tensor:
    """Return contiguous CPU tensors as a vector of bytes."""
    return torch.frombuffer(bytearray(save(dict(values))), dtype=torch.uint8)


def unpack_tensors(payload: Tensor) -> dict[str, Tensor]:
    """Return copies of the tensors in a payload. Raise ``MessageError`` if it is malformed."""
    try:
        return load(payload.numpy().tobytes())
    except (SafetensorError, KeyError, ValueError, RuntimeError) as error:
        raise MessageError(f"the payload is not in safetensors format: {str(error)[:200]}") from error


def is_finite(value: Tensor) -> bool:
    """Return whether a tensor has no NaN or infinite values. Unlike ``torch.isfinite``, this accepts 8-bit floats."""
    return bool(torch.isfinite(value.bfloat16() if value.element_size() == 1 else value).all())
