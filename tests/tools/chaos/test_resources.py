"""Tests for detecting leaked file descriptors, shared memory and processes."""

import os
import subprocess
import sys

import psutil
import pytest

from hf_diloco.tools.chaos import resources
from hf_diloco.tools.chaos.resources import ResourceMonitor

pytestmark = pytest.mark.distributed

LEAK = """
import sys
from hf_diloco.processes.memory_file import create_memory_file
for _ in sys.stdin:
    print(create_memory_file("leak"), flush=True)
"""


def test_resource_monitor_finds_leaks(monkeypatch):
    monkeypatch.setattr(resources, "_SAMPLE_EVERY_SECONDS", 0.0)
    monkeypatch.setattr(resources, "_EXIT_SECONDS", 0.0)
    with subprocess.Popen([sys.executable, "-c", LEAK], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        monitor = ResourceMonitor(lambda: {1: [psutil.Process(child.pid)]})
        for _ in range(2):
            os.write(child.stdin.fileno(), b"\n")
            child.stdout.readline()
            monitor.sample()
        report = monitor.report()
    (name,) = report["left"]
    assert name.endswith(f"of learner 1, pid {child.pid}")
    assert report["grown"] == {name: [1, 1]}
