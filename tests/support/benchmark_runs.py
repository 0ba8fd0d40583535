"""Helpers for running benchmark scripts and parsing numbers from their output."""

import re
import shlex
import sys
from collections.abc import Mapping
from pathlib import Path

from support.children import Process

BENCHMARKS = Path(__file__).parents[2] / "benchmarks"
_DEADLINE_SECONDS = 840  # below pytest's timeout, so that a failure shows the output


def run_benchmark(
    command: str,
    directory: Path,
    *,
    python_options: str = "",
    environment: Mapping[str, str] | None = None,
    may_miss_target: bool = False,
) -> str:
    """Run a benchmark and return its output.

    If `may_miss_target` is set, exit code 1 is also accepted. A benchmark returns it when it misses its performance
    target.
    """
    script, *arguments = shlex.split(command)
    (path,) = BENCHMARKS.glob(f"*/{script}")
    if environment:
        # With an option, Python starts without the preloaded libraries, which have already read their variables.
        python_options = f"-u {python_options}"
    words = [sys.executable, *python_options.split(), path, *arguments]
    process = Process(words, directory / "log", environment, directory=directory)
    code, output = process.wait(_DEADLINE_SECONDS), process.log.read_text()
    assert code == 0 or (code == 1 and may_miss_target and "Traceback" not in output), process.tail()
    return output


def figures(output: str, pattern: str) -> list[float]:
    """Extract numbers from the output. In the regex, `#` captures a number and a space matches one or more spaces."""
    match = re.search(pattern.replace(" ", " +").replace("#", r"([-+]?\d+(?:,\d{3})*(?:\.\d+)?)"), output, re.MULTILINE)
    assert match, f"{pattern!r} is not in:\n{output[-4000:]}"
    return [float(number.replace(",", "")) for number in match.groups()]
