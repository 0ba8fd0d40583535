"""Hashes tensors, so that learners can check that they loaded the same base model."""

import hashlib
from collections.abc import Callable, Mapping
from typing import Any

import torch
import xxhash
from torch import Tensor, nn

DIGEST_PREFIX = "xxh3:"
_DOWNLOAD_SIZE = 1 << 22  # values
_CONVERSION_SIZE = 1 << 16  # values; small enough for the processor's cache
_SAMPLE_SIZE = 256  # values per tensor


def hash_tensor(tensor: Tensor, shape: tuple[int, ...], new_digest: Callable[[], Any] = xxhash.xxh3_128) -> bytes:
    """Hash the shape and values of a tensor on any device. Half-precision values are converted to fp32 first."""
    dtype = torch.float32 if tensor.dtype in (torch.bfloat16, torch.float16) else tensor.dtype
    digest = new_digest()
    digest.update(f"{dtype}\0{shape}\0".encode())
    scratch = torch.empty(min(tensor.numel(), _CONVERSION_SIZE), dtype=dtype, device="cpu")
    content = scratch.view(torch.uint8).numpy().data
    for chunk in torch.split(tensor.detach().reshape(-1), _DOWNLOAD_SIZE):
        for values in torch.split(chunk.cpu(), _CONVERSION_SIZE):
            target = scratch if values.shape == scratch.shape else scratch[: len(values)]
            digest.update(content[: target.copy_(values).nbytes])
    return bytes(digest.digest())


def combined_digest(identities: Mapping[str, bytes]) -> str:
    """Return the digest of a base model, given what identifies each of its tensors."""
    digest = hashlib.blake2b(digest_size=16)
    for name, identity in identities.items():
        digest.update(name.encode() + b"\0" + identity)
    return DIGEST_PREFIX + digest.hexdigest()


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
