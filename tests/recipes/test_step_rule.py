"""Runs `step_rule` in a process of its own, because it replaces the clock and the threads."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from recipes.__main__ import _ENVIRONMENT

NUM_SEEDS = 30


@pytest.mark.long
def test_trainers_see_each_step_of_one_machine_once():
    command = [sys.executable, "-m", "recipes.step_rule", "0", str(NUM_SEEDS)]
    environment = os.environ | _ENVIRONMENT
    result = subprocess.run(command, cwd=Path(__file__).parents[1], env=environment, capture_output=True, text=True)
    assert result.stdout.count(" passed: ") == NUM_SEEDS, result.stdout + result.stderr
