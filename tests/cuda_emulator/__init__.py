"""An emulated CUDA device for CPU builds of PyTorch.

    python tests/cuda_emulator -m pytest tests/gpu
    python tests/cuda_emulator train.py

runs Python with two emulated devices, which child processes inherit. Tensors really have the device ``cuda``, but their
memory is host memory and operators run on the CPU. As on a GPU, mixing devices and calling ``.numpy()`` raise,
``CUDA_VISIBLE_DEVICES`` and ``torch.cuda.set_sync_debug_mode`` work, and pinned memory is cached indefinitely.

The device is as late as CUDA allows: the target of a non-blocking download holds NaN until the host has waited for it.
Races that a GPU would only sometimes expose are always reported (see ``faults.py``).

Gloo replaces NCCL. There are no real kernels, timings, CUDA graphs or device random numbers.
"""


def install():
    """Register the device. PyTorch calls this on import, through the entry point that ``build.py`` writes."""
    from cuda_emulator import api, collectives, operators

    operators.install()
    collectives.install()
    api.install()
