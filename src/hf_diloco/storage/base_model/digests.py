"""Hashes tensors, so that learners can check that they loaded the same base model."""

from __future__ import annotations

import hashlib
from collections.abc import Mapping

import torch
import xxhash
from torch import Tensor, nn

_DOWNLOAD_SIZE = 1 << 22  # values
_CONVERSION_SIZE = 1 << 16  # values; small enough for the processor's cache
_SAMPLE_SIZE = 256  # values per tensor


def hash_tensor(tensor: Tensor, shape: tuple[int, ...], *, is_legacy: bool = False) -> bytes:
    """Hash the shape and values of a tensor on any device. Half-precision values are converted to fp32 first.

    XXH3 is used by default. Set ``is_legacy`` to use the much slower BLAKE2b for compatibility with earlier releases.
    """
    dtype = torch.float32 if tensor.dtype in (torch.bfloat16, torch.float16) else tensor.dtype
    digest = hashlib.blake2b(digest_size=16) if is_legacy else xxhash.xxh3_128()
    digest.update(f"{dtype}\0{shape}\0".encode())
    scratch = torch.empty(min(tensor.numel(), _CONVERSION_SIZE), dtype=dtype, device="cpu")
    content = scratch.view(torch.uint8).numpy().data
    for chunk in torch.split(tensor.detach().reshape(-1), _DOWNLOAD_SIZE):
        for values in torch.split(chunk.cpu(), _CONVERSION_SIZE):
            target = scratch if values.shape == scratch.shape else scratch[: len(values)]
            digest.update(content[: target.copy_(values).nbytes])
    return digest.digest()


def sample_digest(trainable: Mapping[str, Tensor], frozen_digests: Mapping[str, str]) -> str:
    """Identify a model's weights by the first values of each trainable tensor, without involving other ranks.

    Returns an empty string if this rank cannot read those values, as with ZeRO-3.
    """
    digest = xxhash.xxh3_128(repr(sorted(frozen_digests.items())).encode())
    for _, tensor in sorted(trainable.items()):
        local = tensor.to_local() if hasattr(tensor, "to_local") else tensor  # the syncer should not import DTensor
        if type(local) not in (Tensor, nn.Parameter) or not local.numel():
            return ""
        digest.update(hash_tensor(local.detach().reshape(-1)[:_SAMPLE_SIZE], ()))
    return digest.hexdigest()
