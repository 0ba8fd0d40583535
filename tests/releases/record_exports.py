"""Adds the checksum of the exported weights of each new stored run to `exports.json`. Existing entries are kept.

Usage: python tests/releases/record_exports.py
"""

import hashlib
import json
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from support.stored_runs import ALL_RUNS, FIXTURES, unpack

from hf_diloco.cli.commands.export import export


def checksum_of_export(release: str, kind: str) -> str:
    """Export a stored run, and return the SHA-256 of its weights."""
    with tempfile.TemporaryDirectory() as directory:
        exported = Path(directory, "exported")
        export(unpack(release, kind, Path(directory)), exported)
        return hashlib.sha256((exported / "model.safetensors").read_bytes()).hexdigest()


if __name__ == "__main__":
    path = FIXTURES / "exports.json"
    checksums = json.loads(path.read_text())
    for release, kind in ALL_RUNS:
        if f"{release}/{kind}" not in checksums:
            checksums[f"{release}/{kind}"] = checksum_of_export(release, kind)
    path.write_text(json.dumps(checksums, indent=1) + "\n")
