"""Tests for the demo started by `make demo`."""

import os
import re
import statistics
import subprocess
import sys
from pathlib import Path

import pytest
from transformers import AutoModelForCausalLM

from hf_diloco.algorithm.codec import digest
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.storage.tape import read_tape

pytestmark = [pytest.mark.examples, pytest.mark.long, pytest.mark.alone]

ROOT = Path(__file__).parents[2]
CHECKS = (
    "hf-diloco launch ended with exit code 0",
    "learner 0: tokens merged / trained",
    "learner 1: tokens merged / trained",
    "learner 0: training loss",
    "learner 1: training loss",
    "eval loss of the global model",
    "holds the syncer's values exactly",
)


@pytest.mark.timeout(1300)
def test_demo_passes_its_checks(tmp_path: Path) -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("HF_DILOCO_")}
    done = subprocess.run(
        [sys.executable, str(ROOT / "examples" / "demo.py")],
        env=environment,
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=1200,
    )
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    checks = [line for line in done.stdout.splitlines() if line.startswith(("  ok ", "  FAILED"))]
    assert len(checks) == len(CHECKS), checks
    for check, what in zip(checks, CHECKS, strict=True):
        assert check.startswith("  ok ") and what in check, check  # noqa: PT018
    assert re.search(r"One core: +\d+ s, eval loss \d\.\d+\n  Two cores: +\d+ s, eval loss \d\.\d+", done.stdout)
    [run_dir] = [path for path in (tmp_path / "runs").iterdir() if not path.name.endswith("-alone")]
    assert str(tmp_path) not in done.stdout.partition("== Results ==")[2], "paths are relative where shorter"
    assert_export_matches_tape(run_dir)


def assert_export_matches_tape(run_dir: Path) -> None:
    """Check that the digest of each exported fragment matches its last merge on the tape."""
    parameters = ModelParameters(AutoModelForCausalLM.from_pretrained(run_dir / "model"))
    tape = read_tape(run_dir / "tape.jsonl")
    [described] = [line for line in tape if line["kind"] == "layout"]
    assert statistics.mean(len(line["participants"]) for line in tape if line["kind"] == "round") >= 1.8
    newest = {line["fragment_index"]: line["digest"] for line in tape if line["kind"] == "round"}
    layout = FragmentLayout.build(parameters.shapes, described["num_fragments"])
    assert layout.fingerprint == described["fingerprint"]
    loaded = {index: digest(parameters.read(fragment).result()) for index, fragment in enumerate(layout.fragments)}
    assert loaded == newest
