"""Asynchronous device-to-host copies of model parameters."""

from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor

from hf_diloco.core.device_copies import Marker, has_streams

_PIECE_SIZE = 1 << 20  # values


class Snapshot:
    """A handle to a flat CPU tensor that is being filled asynchronously."""

    def __init__(self, finish: Callable[[], Tensor]) -> None:
        self._finish = finish
        self._values: Tensor | None = None

    def result(self) -> Tensor:
        """Wait for the copy to finish and return the tensor. Must not be called from several threads at once."""
        if self._values is None:
            self._values = self._finish()
        return self._values


class Snapshots:
    """Takes snapshots without blocking training, by cloning tensors and copying them to the CPU on a side stream."""

    def __init__(self) -> None:
        self._streams: dict[torch.device, Any] = {}

    def take(self, values: Tensor, pairs: Iterable[tuple[Tensor, Tensor]]) -> Snapshot:
        """Start copying each source tensor to its target. The sources may be modified as soon as this returns.

        The targets must be views of ``values``, which must be in pinned memory if a source is on an accelerator. Each
        source is first cloned on its device in the dtype of the target. If there is not enough memory for the clone,
        the source is copied directly on the current stream instead, which delays the next step.
        """
        cloned: dict[torch.device, list[tuple[Tensor, Tensor]]] = {}
        with torch.no_grad():
            for target, source in pairs:
                if not has_streams(source.device):
                    target.copy_(source)
                    continue
                clones = cloned.setdefault(source.device, [])
                try:
                    clones.append((target, source.to(target.dtype, copy=True, memory_format=torch.contiguous_format)))
                except torch.OutOfMemoryError:
                    _download_in_pieces(target, source)
        markers = [self._download(device, clones) for device, clones in cloned.items()]

        def finish() -> Tensor:
            for marker in markers:
                marker.wait()
            return values

        return Snapshot(finish)

    def _download(self, device: torch.device, pairs: list[tuple[Tensor, Tensor]]) -> Marker:
        module = torch.get_device_module(device)
        if device not in self._streams:
            self._streams[device] = module.Stream(device)
        side = self._streams[device]
        side.wait_stream(module.current_stream(device))
        with module.stream(side):
            for target, clone in pairs:
                target.copy_(clone, non_blocking=True)
                clone.record_stream(side)  # otherwise its memory could be reused while it is being read
            return Marker(device)


def _download_in_pieces(target: Tensor, source: Tensor) -> None:
    """Copy a tensor on the current stream, with little device memory.

    For a source that is not contiguous, PyTorch first makes a temporary copy on the device. It does the same for
    another dtype, unless the copy is blocking.
    """
    if source.numel() <= _PIECE_SIZE:
        target.copy_(source.detach(), non_blocking=target.dtype == source.dtype)
    elif len(source) == 1:
        _download_in_pieces(target[0], source[0])
    else:
        for halves in zip(target.chunk(2), source.chunk(2), strict=True):
            _download_in_pieces(*halves)
