"""An emulated CUDA device, for machines without a GPU.

    python tests/cuda_emulator -m pytest tests/gpu
    python tests/cuda_emulator train.py

These commands run Python with two emulated devices, which child processes inherit. Tensors report ``cuda`` as their
device, but they are stored in host memory and operators run on the CPU. As on a GPU, mixing devices or calling
``.numpy()`` raises an error, ``CUDA_VISIBLE_DEVICES`` and ``torch.cuda.set_sync_debug_mode`` are supported, and pinned
memory is cached indefinitely.

Asynchronous work completes as late as CUDA semantics allow. For example, the destination of a non-blocking
device-to-host copy contains NaN until the host synchronizes with it. Races that would be intermittent on a GPU are
therefore always reported (see ``faults.py``).

Gloo replaces NCCL. Real kernels, timings, CUDA graphs and on-device random number generation are not emulated.
"""


def install():
    """Register the emulated device. PyTorch calls this on import through an entry point created by ``build.py``."""
    from cuda_emulator import api, collectives, operators

    operators.install()
    collectives.install()
    api.install()
