"""Tests for capturing the output of child processes."""

import os
import sys
from pathlib import Path
from typing import Any

import pytest
from support.children import wait_until

from hf_diloco.processes.child import Child


def python(script: str, path: Path, **options: Any) -> Child:
    return Child("It", [sys.executable, "-c", script, str(path)], path / "log", os.environ, grace_seconds=1, **options)


# Prints a line for each new file "go-N", then creates "done-N".
PRINTS = """
import pathlib, sys, time
for number in range(3):
    while not (path := pathlib.Path(sys.argv[1], f"go-{number}")).exists():
        time.sleep(0.02)
    print(f"line {number} " + "x" * 10_000, flush=True)
    path.with_name(f"done-{number}").touch()
"""


@pytest.mark.distributed
def test_output_dropped_on_full_disk_is_reported(tmp_path, small_disk):
    (tmp_path / "log").symlink_to(small_disk.path / "log")
    child = python(PRINTS, tmp_path)

    def print_line(number: int) -> None:
        (tmp_path / f"go-{number}").touch()
        wait_until((tmp_path / f"done-{number}").exists, f"line {number}")

    print_line(0)
    wait_until(lambda: (tmp_path / "log").read_text().endswith("x\n"), "the first line")
    small_disk.fill()
    print_line(1)
    small_disk.make_room()
    print_line(2)
    assert child.wait(60)
    assert child.poll() == 0
    text = (tmp_path / "log").read_text()
    assert "bytes of output are lost: this log was full]\nline 2 x" in text
    child.stop()


@pytest.mark.distributed
def test_log_is_complete_after_exit(tmp_path):
    """A leftover process that keeps the output pipe open is killed."""
    script = (
        "import subprocess, sys; subprocess.Popen(['sleep', '600'], start_new_session=True)\n"
        "sys.stderr.write('first\\n'); sys.stdout.write('x' * 10_000_000 + '\\nlast\\n'); sys.exit(3)"
    )
    child = python(script, tmp_path)
    assert child.wait(60)
    assert child.poll() == 3
    assert str(child.tail()).endswith("x\n  | last")
    text = (tmp_path / "log").read_text()
    assert len(text) == 6 + 10_000_001 + 5
    assert "bytes of output are lost" not in text
    child.stop()


@pytest.mark.distributed
def test_child_starts_without_os_memfd_create(monkeypatch, tmp_path):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    child = python("print('started')", tmp_path)
    assert child.wait(60)
    assert (tmp_path / "log").read_text() == "started\n"
    child.stop()
