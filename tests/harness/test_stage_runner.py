"""Tests that `tests/stages.py` runs every stage, and accounts the CPU time to the right stage and test."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.cpu_time import COLLECTION

pytestmark = pytest.mark.distributed

STAGES = Path(__file__).parents[1] / "stages.py"
BUSY_SECONDS = 0.5
TESTS = f"""
import subprocess, sys
from support.children import Process
BUSY = [sys.executable, "-c", "import time\\nwhile time.process_time() < {BUSY_SECONDS}: pass"]
def test_child(): subprocess.run(BUSY, check=True)
def test_child_of_the_fork_server(tmp_path): assert Process(BUSY, tmp_path / "log").wait() == 0
def test_nothing(): pass
"""


def run_stages(directory, *arguments):
    environment = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""}
    command = [sys.executable, STAGES, *arguments]
    return subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True)


def test_all_stages_run_and_all_failures_are_named(tmp_path):
    os.mkfifo(tmp_path / "pipe")  # The first stage can only end if the last one runs beside it.
    result = run_stages(tmp_path, "background: cat pipe; exit 3", "exit 4", "idle: nice", "echo through >pipe")
    assert result.returncode == 1
    assert result.stdout.endswith("Failed: cat pipe; exit 3, exit 4\n")
    assert "== cat pipe; exit 3 ==\nthrough\n" in result.stdout
    assert "== nice ==\n19\n" in result.stdout
    listed = run_stages(tmp_path).stdout
    assert (listed.count("FAILED"), listed.count("passed")) == (2, 2)


@pytest.mark.parametrize("options", ["", "-p xdist.plugin -n 1"])
def test_cpu_time_includes_the_children_of_a_test(tmp_path, options):
    (tmp_path / "test_busy.py").write_text(TESTS)
    result = run_stages(tmp_path, f"{sys.executable} -m pytest -p support.cpu_time {options}")
    assert result.returncode == 0, result.stdout + result.stderr
    (path,) = tmp_path.glob("build/stages/*/*.jsonl")
    seconds = {record["test"]: record["cpu_seconds"] for record in map(json.loads, path.read_text().splitlines())}
    for test in ("test_busy.py::test_child", "test_busy.py::test_child_of_the_fork_server"):
        assert seconds[test] > 0.9 * BUSY_SECONDS
        assert f"{seconds[test]:.1f}  {test}\n" in result.stdout
    assert seconds["test_busy.py::test_nothing"] < BUSY_SECONDS / 2
    assert seconds[COLLECTION] > 0
    assert json.loads((path.parent / "result.json").read_text())["cpu_seconds"] > sum(seconds.values()) - 0.1


@pytest.mark.parametrize("stages", [["true", "idle: true"], ["idle:"]])
def test_stages_without_a_folder_of_their_own_are_refused(tmp_path, stages):
    assert "must be commands that differ" in run_stages(tmp_path, *stages).stderr
    assert not list(tmp_path.iterdir())
