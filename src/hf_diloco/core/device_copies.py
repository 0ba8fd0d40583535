"""Non-blocking copies between an accelerator and the host."""

import functools
from collections.abc import Iterable

import torch
from torch import Tensor


@functools.cache
def has_streams(device: torch.device) -> bool:
    """Return whether the device supports asynchronous copies to and from pinned memory (CUDA, ROCm and XPU)."""
    if device.type in ("cpu", "mps") or not torch.accelerator.is_available():  # MPS lacks what `Marker` calls
        return False
    accelerator = torch.accelerator.current_accelerator()
    is_accelerator = accelerator is not None and accelerator.type == device.type
    return is_accelerator and hasattr(torch.get_device_module(device), "Stream")


def accelerator_of(tensors: Iterable[Tensor]) -> torch.device | None:
    """Return the first device with streams that holds one of the tensors."""
    return next((tensor.device for tensor in tensors if has_streams(tensor.device)), None)


def upload(values: Tensor, device: torch.device) -> Tensor:
    """Copy a tensor to a device. Pinned tensors are copied asynchronously and must not be modified afterwards."""
    return values.to(device, non_blocking=has_streams(device))


class Marker:
    """A thread-safe event that tracks the work queued so far on a device's current stream."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._module = torch.get_device_module(device)
        # Without this option, which only CUDA has, a waiting thread occupies a core.
        self._event = self._module.Event(blocking=True) if device.type == "cuda" else self._module.Event()
        self._event.record(self._module.current_stream(device))

    def is_reached(self) -> bool:
        """Return whether the work queued before this marker has completed, without blocking."""
        with self._module.device(self._device):
            return bool(self._event.query())

    def wait(self) -> None:
        """Block until the work queued before this marker has completed."""
        with self._module.device(self._device):  # a new thread starts on device 0, and would create a context there
            self._event.synchronize()


class Download:
    """An asynchronous device-to-host copy of a small tensor. On devices without streams, it runs in :meth:`result`."""

    def __init__(self, values: Tensor) -> None:
        self._values = values.detach()
        self._marker: Marker | None = None
        if has_streams(values.device):
            pinned = torch.empty(values.shape, dtype=values.dtype, device="cpu", pin_memory=True)
            self._values = pinned.copy_(self._values, non_blocking=True)
            self._marker = Marker(values.device)

    def is_ready(self) -> bool:
        """Return whether the copy is complete, without waiting."""
        return self._marker is None or self._marker.is_reached()

    def result(self) -> Tensor:
        """Return the tensor on the CPU, waiting for the copy to complete if necessary."""
        if self._marker is not None and not self._marker.is_reached():
            self._marker.wait()
        return self._values.cpu()
