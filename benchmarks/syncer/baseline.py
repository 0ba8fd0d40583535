"""Runs benchmark workers on the source of an earlier commit."""

import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


@contextmanager
def environments(against: str | None) -> Iterator[dict[str, dict[str, str]]]:
    """Yield the environment variables needed to run each version of the source code.

    The result has the key ``"current"`` for the working tree and, if ``against`` is given, a key for that commit.
    """
    with tempfile.TemporaryDirectory() as directory:
        trees = {"current": ROOT}
        if against:
            archive = subprocess.check_output(["git", "archive", against, "src"], cwd=ROOT)
            subprocess.run(["tar", "x"], input=archive, cwd=directory, check=True)
            trees = {against: Path(directory), **trees}
        passive = {"OMP_WAIT_POLICY": "PASSIVE"}  # as `hf-diloco launch` starts a syncer
        yield {name: passive | os.environ | {"PYTHONPATH": str(tree / "src")} for name, tree in trees.items()}
