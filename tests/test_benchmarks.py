"""Benchmarks are too slow to run in CI, so check that each still loads against the current package."""

import sys
from pathlib import Path

import pytest
from children import Process

pytestmark = [pytest.mark.distributed, pytest.mark.long]

BENCHMARKS = Path(__file__).parent.parent / "benchmarks"


@pytest.mark.parametrize("path", sorted(BENCHMARKS.glob("*.py")), ids=lambda path: path.stem)
def test_a_benchmark_loads(path, tmp_path):
    command = [path, "--help"]
    if "argparse" not in path.read_text():
        command = [tmp_path / "load.py"]
        command[0].write_text(f"import sys\nsys.path.insert(0, {str(BENCHMARKS)!r})\nimport {path.stem}\n")
    process = Process([sys.executable, *command], tmp_path / "log", directory=tmp_path)
    assert process.wait() == 0, process.tail()
