"""Compiles ``device.cpp`` once for each version of the source and of PyTorch."""

import hashlib
import importlib.metadata
import importlib.util
import os
import subprocess
import sys
import tempfile
from pathlib import Path

SOURCE = Path(__file__).with_name("device.cpp")
LIBRARY_NAME = "libcuda_emulator.so"


def build_directory():
    key = hashlib.sha256(SOURCE.read_bytes() + importlib.metadata.version("torch").encode()).hexdigest()
    return SOURCE.parent / "__pycache__" / key[:16]


def build():
    """Build the emulator and return the directory to add to ``PYTHONPATH`` so that importing torch loads it."""
    target = build_directory()
    if target.is_dir():
        return target
    torch = Path(importlib.util.find_spec("torch").origin).parent
    target.parent.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory(dir=target.parent) as scratch:
        built = Path(scratch, "built")
        metadata = built / "cuda_emulator-0.dist-info"
        metadata.mkdir(parents=True)
        (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: cuda-emulator\nVersion: 0\n")
        (metadata / "entry_points.txt").write_text("[torch.backends]\ncuda_emulator = cuda_emulator:install\n")
        command = [os.environ.get("CXX", "g++"), "-std=c++20", "-shared", "-fPIC", "-w", f"-I{torch}/include", SOURCE]
        command += [f"-L{torch}/lib", "-lc10", "-ltorch_cpu", "-o", built / LIBRARY_NAME]
        try:
            subprocess.run(command, check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            sys.exit(f"Could not build the CUDA emulator, which needs a C++20 compiler (g++, or set CXX): {error}")
        try:
            built.rename(target)
        except OSError:
            if not target.is_dir():  # otherwise a concurrent build finished first
                raise
    return target
