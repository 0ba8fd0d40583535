"""Installs programs from conda-forge for the tests that need them."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest


def require(*packages: str) -> Path:
    """Return the ``bin`` directory of a cached environment with these packages. Skips the test without micromamba."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    prefix = cache / "hf-diloco-tools" / "+".join(sorted(packages))
    if not (prefix / "complete").exists():
        if not shutil.which("micromamba"):
            pytest.skip(f"needs micromamba to install {', '.join(packages)}")
        shutil.rmtree(prefix, ignore_errors=True)  # left by an interrupted installation
        command = ["micromamba", "create", "-qy", "-p", prefix, "--override-channels", "-c", "conda-forge", *packages]
        subprocess.run(command, check=True)
        (prefix / "complete").touch()
    return prefix / "bin"
