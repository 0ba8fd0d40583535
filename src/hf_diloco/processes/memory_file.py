"""Creates anonymous in-memory files. The Python builds of conda-forge and older uv lack ``os.memfd_create``."""

import ctypes
import os

_MFD_CLOEXEC = 1
_MFD_ALLOW_SEALING = 2


def create_memory_file(name: str) -> int:
    """Return the descriptor of a new, empty file that supports seals and is closed on ``exec``."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(name.encode(), _MFD_CLOEXEC | _MFD_ALLOW_SEALING)
    if descriptor < 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code))
    return descriptor
