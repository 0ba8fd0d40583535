"""Selects the files to upload to a Ray cluster."""

from pathlib import Path
from typing import Any

from hf_diloco.launcher.private_files import private_patterns


def runtime_environment(root: Path, run_dir: Path) -> dict[str, Any]:
    """Return a runtime environment that uploads `root` without its private files. See `private_patterns`."""
    return {"working_dir": str(root), "excludes": private_patterns(root, run_dir)}
