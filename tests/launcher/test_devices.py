"""Tests for device detection, using a fake torch module."""

import pytest

from hf_diloco.errors import DiLoCoError
from hf_diloco.launcher import devices
from hf_diloco.launcher.commands import describe_devices, plan_launchers

pytestmark = pytest.mark.fast

TORCH = """
from types import SimpleNamespace as Namespace
print("a banner of the driver")
version = Namespace(hip=None)
accelerator = Namespace(
    is_available=lambda: {count} > 0, device_count=lambda: {count}, current_accelerator=lambda: Namespace(type="{kind}")
)
"""


@pytest.fixture
def fake_torch(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.delenv("ACCELERATE_USE_CPU", raising=False)
    monkeypatch.setattr(devices, "_is_cpu_build", lambda: False)
    devices._detect.cache_clear()
    yield (tmp_path / "torch.py").write_text
    devices._detect.cache_clear()


@pytest.mark.parametrize(("kind", "variable"), [("cuda", "CUDA_VISIBLE_DEVICES"), ("xpu", "ZE_AFFINITY_MASK")])
def test_devices_are_detected_through_torch(fake_torch, monkeypatch, kind, variable):
    fake_torch(TORCH.format(kind=kind, count=2))
    monkeypatch.setenv(variable, "3,5")
    launchers = plan_launchers(3, [], None, devices.names_of_gpus())
    assert [launcher.environment for launcher in launchers] == [{variable: name} for name in "353"]
    assert describe_devices(launchers) == "3 processes sharing GPU 3, 5"


@pytest.mark.parametrize("inherited", ["HIP_VISIBLE_DEVICES", "CUDA_VISIBLE_DEVICES"])
def test_rocm_learners_get_different_devices(fake_torch, monkeypatch, inherited):
    fake_torch(TORCH.format(kind="cuda", count=2).replace("hip=None", "hip='7.0'"))
    monkeypatch.delenv("HIP_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv(inherited, "3,5")
    launchers = plan_launchers(2, [], None, devices.names_of_gpus())
    assert [launcher.environment for launcher in launchers] == [{"HIP_VISIBLE_DEVICES": name} for name in "35"]


def test_single_process_can_use_multiple_gpus():
    launchers = plan_launchers(2, [], 1, list("0123"), gpus_per_learner=2)
    assert [launcher.gpus for launcher in launchers] == [("0", "1"), ("2", "3")]
    assert describe_devices(launchers) == "2 processes on GPU 0, 1, 2, 3"


def test_device_description_reports_cpu(fake_torch):
    fake_torch(TORCH.format(kind="cuda", count=0))
    assert describe_devices(plan_launchers(1, [], None, devices.names_of_gpus())) == "1 process on the CPU"


def test_broken_gpu_driver_raises(fake_torch, monkeypatch):
    fake_torch("raise OSError('driver too old')")
    with pytest.raises(DiLoCoError, match="driver too old"):
        devices.names_of_gpus()
    monkeypatch.setenv("ACCELERATE_USE_CPU", "true")
    assert devices.names_of_gpus() == []
