"""Replaces the functions of ``torch.cuda`` that need the CUDA runtime."""

import types

import torch

from cuda_emulator import streams
from cuda_emulator.native import device_index, library

_TOTAL_BYTES = 80 << 30


def _initialize():
    if not library.device_count():
        raise RuntimeError("No CUDA GPUs are available")
    torch.cuda._initialized = True


def _current_device():
    _initialize()
    return device_index()


def _set_device(device):
    _initialize()
    if device_index(device) >= library.device_count():
        raise RuntimeError("CUDA error: invalid device ordinal")
    library.set_device(device_index(device))


def _properties(device=None):
    _initialize()
    return types.SimpleNamespace(
        name="emulated device",
        major=8,
        minor=0,
        total_memory=_TOTAL_BYTES,
        multi_processor_count=1,
        gcnArchName="",
        memory_clock_rate=10**6,
        memory_bus_width=64,
    )


def _host_memory_stats():
    return {"allocated_bytes.current": library.reserved_pinned_bytes()}


def _returning(value):
    return lambda *args, **kwargs: value


def _replace(module, **functions):
    """Patch functions on a module, wrapping each one separately because Dynamo requires distinct function objects."""
    for name, function in functions.items():
        setattr(module, name, (lambda call: lambda *args, **kwargs: call(*args, **kwargs))(function))


def install():
    nothing = _returning(None)
    shared = {
        "is_available": lambda: library.device_count() > 0,
        "device_count": library.device_count,
        "current_stream": streams.current_stream,
        "synchronize": streams.synchronize,
        "empty_cache": nothing,
        "memory_allocated": lambda device=None: library.device_bytes(),
        "memory_reserved": lambda device=None: library.device_bytes(),
        "max_memory_allocated": lambda device=None: library.peak_device_bytes(),
        "max_memory_reserved": lambda device=None: library.peak_device_bytes(),
        "reset_peak_memory_stats": lambda device=None: library.reset_peak_device_bytes(),
        "memory_stats": _returning({}),
    }
    random = {
        "manual_seed": nothing,
        "manual_seed_all": nothing,
        "get_rng_state": lambda device=None: torch.zeros(16, dtype=torch.uint8, device="cpu"),
        "get_rng_state_all": list,
        "set_rng_state": nothing,
        "set_rng_state_all": nothing,
    }
    _replace(torch.accelerator, **shared)
    _replace(torch.cuda.random, **random)
    _replace(torch.cuda.nvtx, range_push=nothing, range_pop=nothing)
    _replace(
        torch.cuda,
        **shared,
        **random,
        init=_initialize,
        _lazy_init=_initialize,
        current_device=_current_device,
        set_device=_set_device,
        get_device_properties=_properties,
        default_stream=streams.default_stream,
        stream=streams.stream_context,
        set_sync_debug_mode=streams.set_sync_debug_mode,
        host_memory_stats=_host_memory_stats,
        is_bf16_supported=_returning(True),
        is_current_stream_capturing=_returning(False),
        mem_get_info=_returning((_TOTAL_BYTES, _TOTAL_BYTES)),
    )
    torch.cuda.device = streams.DeviceContext
    torch.cuda.Stream = streams.Stream
    torch.cuda.Event = streams.Event
    torch._C._cuda_getCurrentRawStream = _returning(0)  # bitsandbytes looks it up on import, and PEFT imports that
