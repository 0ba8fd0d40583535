"""Runs the simulation in processes of its own, because it replaces the clock and the threads of hf-diloco."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

LONG_EVALUATIONS = ("2600200", "2600320")  # in a run by tokens and in one by epochs


def simulate(*seeds: str) -> list[tuple[str, str]]:
    """Check that the seeds pass, and return each with the checksum of its schedule."""
    result = subprocess.run([sys.executable, Path(__file__).parent, *seeds], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    return re.findall(r"^seed (\d+) passed: schedule (\w+)", result.stdout, re.MULTILINE)


@pytest.mark.distributed
def test_runs_survive_random_faults_and_a_seed_repeats_its_schedule():
    passed = simulate("0:30", *LONG_EVALUATIONS, "0:3")
    assert len(passed) == 35
    assert passed[-3:] == passed[:3]


@pytest.mark.long
@pytest.mark.parametrize("first", [30, 115])
def test_many_runs_survive_random_faults(first):
    assert len(simulate(f"{first}:{first + 85}")) == 85
