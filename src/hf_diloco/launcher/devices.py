"""Detects this machine's accelerators without importing torch into this process."""

import functools
import importlib.metadata
import os
import subprocess
import sys

from hf_diloco.errors import DiLoCoError, UnsupportedError

_VISIBILITY_VARIABLES = {
    "cuda": "CUDA_VISIBLE_DEVICES",
    "hip": "HIP_VISIBLE_DEVICES",  # ROCm also reads CUDA_VISIBLE_DEVICES, but only if this one is unset
    "xpu": "ZE_AFFINITY_MASK",
    "hpu": "HABANA_VISIBLE_MODULES",
    "npu": "ASCEND_RT_VISIBLE_DEVICES",
    "mlu": "MLU_VISIBLE_DEVICES",
    "musa": "MUSA_VISIBLE_DEVICES",
}
_PROBE = """
from torch import accelerator, version
count = accelerator.device_count() if accelerator.is_available() else 0
kind = accelerator.current_accelerator().type if count else "cpu"
print("\\ndevices", "hip" if kind == "cuda" and version.hip else kind, count)
"""
_PROBE_SECONDS = 300
_USE_CPU = "Set ACCELERATE_USE_CPU=true to train on the CPU."


def names_of_gpus() -> list[str]:
    """Return the ids of the available accelerators, in the format of `CUDA_VISIBLE_DEVICES` or its equivalent.

    Raises:
        DiLoCoError: torch fails to list the devices, or their type is not supported.
    """
    kind, count = _detect()
    inherited = os.environ.get("CUDA_VISIBLE_DEVICES", "") if kind == "hip" else ""
    visible = [name.strip() for name in os.environ.get(visibility_variable(), inherited).split(",") if name.strip()]
    return visible[:count] or [str(index) for index in range(count)]


def visibility_variable() -> str:
    """Return the environment variable that selects accelerators on this machine."""
    return _VISIBILITY_VARIABLES.get(_detect()[0], "CUDA_VISIBLE_DEVICES")


@functools.cache
def _detect() -> tuple[str, int]:
    if os.environ.get("ACCELERATE_USE_CPU", "").lower() in ("1", "true", "yes") or _is_cpu_build():
        return "cpu", 0
    try:
        probe = subprocess.run([sys.executable, "-c", _PROBE], capture_output=True, text=True, timeout=_PROBE_SECONDS)
    except subprocess.TimeoutExpired:
        raise DiLoCoError(f"torch did not list this machine's GPUs within {_PROBE_SECONDS} s. {_USE_CPU}") from None
    if probe.returncode:
        raise DiLoCoError(f"torch failed to list this machine's GPUs. {_USE_CPU}\n{probe.stderr[-2000:]}")
    kind, count = probe.stdout.rpartition("\ndevices ")[2].split()[:2]
    if kind != "cpu" and kind not in _VISIBILITY_VARIABLES:
        raise UnsupportedError(
            f"Cannot assign {kind} devices to learners. Start `hf-diloco syncer`, and each learner with `accelerate "
            f"launch`. {_USE_CPU}"
        )
    return kind, int(count)


def _is_cpu_build() -> bool:
    """Return whether torch is a CPU-only build without device plugins such as Gaudi or Ascend."""
    has_plugins = bool(importlib.metadata.entry_points(group="torch.backends"))
    return not has_plugins and importlib.metadata.version("torch").endswith("+cpu")
