"""Finds the tensors that a script changes, without scanning them or waiting for the device.

It compares a sample of each tensor, because PyTorch's version counters miss the usual update through ``tensor.data``.
"""

from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from hf_diloco.core.device_copies import Download
from hf_diloco.learner.model.stored import Stored, is_plain, local_shard

_NUM_SAMPLED_VALUES = 1024  # A tensor with fewer than twice as many is compared whole.


class _Samples(NamedTuple):
    """The concatenated samples of the tensors on one device."""

    lengths: dict[str, int]
    download: Download

    def bits(self) -> dict[str, Tensor]:
        """Return each sample as integers, so that NaN equals itself."""
        parts = torch.split(self.download.result().view(torch.int32), list(self.lengths.values()))
        return dict(zip(self.lengths, parts, strict=True))


class ChangeDetector:
    """Compares this rank's part of some tensors with the values that they had when the detector was created.

    Attributes:
        changed: The names of the tensors that were seen to differ at any time.
    """

    def __init__(self, tensors: Mapping[str, Stored]) -> None:
        self.changed: set[str] = set()
        self._initial: dict[str, Tensor] = {}
        self._pending: list[_Samples] = []
        for samples in _start_sampling({name: stored.tensor for name, stored in tensors.items()}):
            self._initial.update(samples.bits())

    def check(self, tensors: Mapping[str, Stored], *, wait: bool = False) -> None:
        """Sample the tensors. Without ``wait``, a change on an accelerator may show only after the next call."""
        unchanged = [name for name in self._initial if name in tensors and name not in self.changed]
        self._pending += _start_sampling({name: tensors[name].tensor for name in unchanged})
        while self._pending and (wait or self._pending[0].download.is_ready()):
            for name, bits in self._pending.pop(0).bits().items():
                if not torch.equal(bits, self._initial[name]):
                    self.changed.add(name)


def _start_sampling(tensors: Mapping[str, Tensor]) -> list[_Samples]:
    by_device: dict[torch.device, dict[str, Tensor]] = {}
    for name, tensor in tensors.items():
        if (sample := _sample(local_shard(tensor))) is not None:
            by_device.setdefault(sample.device, {})[name] = sample
    started = []
    for samples in by_device.values():
        lengths = {name: len(sample) for name, sample in samples.items()}
        started.append(_Samples(lengths, Download(torch.cat(list(samples.values())))))
    return started


def _sample(tensor: Tensor) -> Tensor | None:
    """Return evenly spaced values in fp32, or None if the tensor is not a plain array."""
    if not is_plain(tensor):
        return None
    values = torch.view_as_real(tensor.detach()) if tensor.is_complex() else tensor.detach()

    # Packed types, such as 4-bit floats, cannot be converted.
    if values.element_size() == 1:
        values = values.view(torch.uint8)

    # In the order of its memory, a transposed or channels-last tensor can be flattened without a copy.
    if not values.is_contiguous():
        values = values.permute(values.dim_order())

    # An odd stride does not stay in one column.
    stride = values.numel() // _NUM_SAMPLED_VALUES | 1
    return values.reshape(-1)[::stride].float()
