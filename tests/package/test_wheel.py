"""Tests that the built wheel is complete and works when installed."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.tapes import write_run

import hf_diloco

pytestmark = pytest.mark.long

ROOT = Path(__file__).parents[2]
REPORT = "import hf_diloco; from hf_diloco.cli.main import main; print(hf_diloco.__file__); main()"


def python(*words, directory=ROOT, **environment):
    done = subprocess.run(
        [sys.executable, *map(str, words)], cwd=directory, env={**os.environ, **environment},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_command_line_works_from_an_installed_wheel(tmp_path):
    python("-m", "hatchling", "build", "-t", "wheel", "-d", tmp_path)
    (wheel,) = tmp_path.glob("*.whl")
    site = tmp_path / "site"
    python("-m", "pip", "install", "--no-deps", "--no-index", "--target", site, wheel)
    assert (site / "bin" / "hf-diloco").exists()
    write_run(tmp_path / "run", 2, 20)
    said = python("-c", REPORT, "report", "run", directory=tmp_path, PYTHONPATH=str(site))
    assert said.startswith(str(site))
    assert "The report is in" in said


def test_changelog_mentions_the_current_version():
    assert f"\n## [{hf_diloco.__version__}]" in (ROOT / "CHANGELOG.md").read_text()
