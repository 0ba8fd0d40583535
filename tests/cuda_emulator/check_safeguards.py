"""Tests that the emulator behaves like a GPU, and that tests/gpu fails if any CUDA stream safeguard is removed."""

import inspect
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from cuda_emulator import operators, streams
from hf_diloco.core import device_copies, memory
from hf_diloco.learner.model import parameters, snapshots

sys.path += [str(Path(__file__).parents[1] / name) for name in ("gpu", "integrations")]
import test_transfers

pytestmark = pytest.mark.fast

SELECT_DEVICE = "with self._module.device(self._device):"
REMOVALS = {
    "clone": (snapshots, "copy=True", "copy=False"),
    "wait_stream": (snapshots, "side.wait_stream(module.current_stream(device))", "pass"),
    "record_stream": (snapshots, "clone.record_stream(side)", "pass"),
    "marker on the side stream": (snapshots, "    return Marker(device)", "return Marker(device)"),
    "wait for the snapshot": (snapshots, "marker.wait()", "pass"),
    "pinned snapshot": (parameters, "pinned_for=accelerator", "pinned_for=None"),
    "device for pinning": (memory, "torch.get_device_module(pinned_for).device(pinned_for)", "torch.no_grad()"),
    "sleeping wait": (device_copies, "blocking=True) if", "blocking=False) if"),
    "record": (device_copies, "self._event.record(self._module.current_stream(device))", "pass"),
    "record on the tensor's device": (device_copies, "current_stream(device)", "current_stream()"),
    "device for the wait": (device_copies, f"{SELECT_DEVICE}  #", "if True:  #"),
    "device for the query": (device_copies, f"{SELECT_DEVICE}\n", "if True:\n"),
    "query": (device_copies, "self._marker is None or self._marker.is_reached()", "True"),
    "wait for the download": (device_copies, "self._marker.wait()", "pass"),
    "pinned download": (device_copies, "pin_memory=True", "pin_memory=False"),
    "non-blocking upload": (device_copies, "non_blocking=has_streams(device)", "non_blocking=False"),
}


@pytest.fixture
def faults(tmp_path, monkeypatch):
    """Reset the emulator's record of used devices, and yield a function that reads its fault log."""
    path = tmp_path / "faults.txt"
    path.touch()
    monkeypatch.setenv("EMULATED_CUDA_FAULTS", str(path))
    monkeypatch.setattr(streams, "_used_devices", set())
    yield path.read_text
    torch.cuda.synchronize(test_transfers.DEVICE)


def functions_of(namespace):
    for value in namespace.values():
        if getattr(value, "__module__", None) == namespace["__name__"]:
            members = vars(value).values() if inspect.isclass(value) else [value]
            yield from filter(inspect.isfunction, members)


def transfers_pass(faults):
    try:
        test_transfers.test_reading_and_updating_fragment_does_not_block_host()
        test_transfers.test_background_thread_pins_memory_for_the_models_device()
        test_transfers.test_async_copy_to_host_returns_correct_value()
        test_transfers.test_loss_is_copied_to_host_without_blocking()
    except AssertionError:
        return False
    return not faults()


def test_unmodified_code_passes_transfer_tests(faults):
    assert transfers_pass(faults)


@pytest.mark.parametrize("name", REMOVALS)
def test_removed_safeguard_is_detected(name, faults, monkeypatch):
    module, old, new = REMOVALS[name]
    source = inspect.getsource(module)
    assert source.count(old) == 1
    mutant = {"__name__": module.__name__}
    exec(source.replace(old, new), mutant)
    for function, changed in zip(functions_of(vars(module)), functions_of(mutant), strict=True):
        monkeypatch.setattr(function, "__code__", changed.__code__)
    assert not transfers_pass(faults)


@pytest.mark.parametrize("shape", [(3 << 20,), (1, 3, 1 << 20), (2048, 1536)])
def test_full_device_is_read_in_pieces(shape, monkeypatch):
    expected = torch.arange(3 << 20).remainder(251).view(shape).bfloat16().transpose(0, -1)
    source = expected.to(test_transfers.DEVICE)
    values = torch.empty(expected.shape, pin_memory=True)
    monkeypatch.setattr(operators, "free_bytes", 4 << 20)
    with pytest.raises(torch.OutOfMemoryError):
        values.copy_(source, non_blocking=True)
    monkeypatch.setattr(torch.Tensor, "to", Mock(side_effect=torch.OutOfMemoryError))
    assert torch.equal(snapshots.Snapshots().take(values, [(values, source)]).result(), expected.float())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_contiguous_tensor_is_read_without_device_memory(dtype, monkeypatch):
    expected = torch.arange(251.0)
    source = expected.to(dtype).to(test_transfers.DEVICE)
    values = torch.empty(expected.shape, pin_memory=True)
    monkeypatch.setattr(operators, "free_bytes", 0)
    monkeypatch.setattr(torch.Tensor, "to", Mock(side_effect=torch.OutOfMemoryError))
    assert torch.equal(snapshots.Snapshots().take(values, [(values, source)]).result(), expected)


def test_mixing_devices_raises():
    values = torch.ones(3, device="cuda:0")
    for other in ("cpu", "cuda:1"):
        with pytest.raises(RuntimeError, match="same device"):
            values + torch.ones(3, device=other)
    with pytest.raises(TypeError, match="numpy"):
        values.numpy()


def test_modifying_source_during_async_copy_is_reported(faults):
    source = torch.ones(3).pin_memory()
    source.to("cuda", non_blocking=True)
    source.zero_()
    torch.cuda.synchronize()
    assert faults().startswith("changed source")


def test_pinned_memory_is_cached():
    before = torch.cuda.host_memory_stats()["allocated_bytes.current"]
    for _ in range(2):
        torch.empty(65 << 20, dtype=torch.uint8, pin_memory=True)
    assert torch.cuda.host_memory_stats()["allocated_bytes.current"] == before + (128 << 20)
