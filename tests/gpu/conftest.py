"""Tests that need a CUDA device: `make test-extra SUITE=gpu` uses GPUs, and `SUITE=emulated` the emulator."""

import platform
import sys
from importlib.metadata import version
from pathlib import Path

import pytest
import torch
from transformers import TrainingArguments

import hf_diloco

sys.path.append(str(Path(__file__).parents[1] / "integrations"))  # for its small models and its in-process run
from trainers import Run


def pytest_report_header():
    return f"device: {torch.cuda.get_device_name()}"


def pytest_terminal_summary(terminalreporter):
    """Print a report without host names or paths, which includes the figures that tests have recorded."""
    reports = {outcome: terminalreporter.stats.get(outcome, []) for outcome in ("passed", "failed", "error", "skipped")}
    libraries = ", ".join(f"{name} {version(name)}" for name in ("torch", "transformers", "accelerate"))
    rows = [
        ("Devices", f"{torch.cuda.device_count()} x {torch.cuda.get_device_name()}, CUDA {torch.version.cuda}"),
        ("Versions", f"hf-diloco {hf_diloco.__version__}, {libraries}, Python {platform.python_version()}"),
        ("Checks", ", ".join(f"{len(found)} {outcome}" for outcome, found in reports.items() if found)),
    ]
    rows += [("Failed", f"`{report.nodeid}`") for report in reports["failed"] + reports["error"]]
    for report in reports["passed"] + reports["failed"]:
        rows += report.user_properties
    terminalreporter.section("report to paste into an issue")
    for title, text in rows:
        terminalreporter.line(f"- {title}: {text}")


def pytest_configure(config):
    config.addinivalue_line("markers", "devices(count): skipped on a machine with fewer CUDA devices")


def pytest_runtest_setup(item):
    for mark in item.iter_markers("devices"):
        if torch.cuda.device_count() < mark.args[0]:
            pytest.skip(f"needs {mark.args[0]} GPUs")


@pytest.fixture(autouse=True)
def device_faults(tmp_path, monkeypatch):
    """Fail the test if the emulator detects a race in hf-diloco in any process. Yields the path of the fault log."""
    assert torch.cuda.is_available(), "without a CUDA device, run `make test-extra SUITE=emulated`"
    path = tmp_path / "device-faults.txt"
    path.touch()
    monkeypatch.setenv("EMULATED_CUDA_FAULTS", str(path))
    yield path
    torch.cuda.synchronize()
    assert not {line for line in path.read_text().splitlines() if " hf_diloco." in line}


@pytest.fixture
def one_device(monkeypatch):
    """Prevent Trainer from wrapping the model in ``nn.DataParallel`` when multiple devices are visible."""
    monkeypatch.setattr(TrainingArguments, "n_gpu", property(lambda self: 1))


@pytest.fixture
def run(tmp_path, request):
    """Return a factory for an in-process syncer."""

    def make(**settings):
        run = Run(tmp_path, **settings)
        request.addfinalizer(run.end)
        return run

    return make
