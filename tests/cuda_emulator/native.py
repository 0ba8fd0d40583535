"""Loads the compiled part of the emulator."""

import ctypes

import torch

from cuda_emulator.build import LIBRARY_NAME, build_directory

library = ctypes.PyDLL(str(build_directory() / LIBRARY_NAME))
library.resize_device_storage.argtypes = (ctypes.c_void_p, ctypes.c_size_t)
for name in ("device_bytes", "peak_device_bytes", "reserved_pinned_bytes"):
    getattr(library, name).restype = ctypes.c_long
library.register_device()

on_host = torch.ops.cuda_emulator.on_host.default  # a CPU tensor over the same bytes


def device_index(device=None):
    """Return the index of a device, defaulting to the index of the current device."""
    index = device if device is None or isinstance(device, int) else torch.device(device).index
    return library.current_device() if index is None or index < 0 else index
