"""Accelerator checks for ``hf-diloco doctor``, which read and update a test fragment on each device."""

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import torch
from torch import Tensor, nn

from hf_diloco.algorithm.codec import decode, encode
from hf_diloco.core.device_copies import Download
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.memory import new_buffer
from hf_diloco.learner.model.parameters import ModelParameters

_SHAPE = (2048, 1024)
_REMEDY = "Do not train on this device. Check its driver and your PyTorch build, and report this output."


def check_devices() -> Iterator[tuple[str, str, str]]:
    """Yield a (check name, result, suggested fix) tuple for each device. The fix is empty if the check passed."""
    accelerator = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
    if accelerator is None:
        yield "device", f"PyTorch {torch.__version__} finds no accelerator, so learners train on the CPU", ""
        return
    for index in range(torch.accelerator.device_count()):
        device = torch.device(accelerator.type, index)
        try:
            name = getattr(torch.get_device_module(device), "get_device_name", lambda _: accelerator.type)(index)
            expected = _round_trip(torch.device("cpu"))
            wrong = [step for step, values in _round_trip(device).items() if not torch.equal(values, expected[step])]
        except Exception as error:  # report any failure of an untested device
            yield "device", f"{device} failed with {type(error).__name__}: {error}", _REMEDY
            continue
        if wrong:
            yield "device", f"{device} ({name}) differs from the CPU after {' and '.join(wrong)}", _REMEDY
        else:
            yield "device", f"{device} ({name}) read, transferred and applied a fragment correctly", ""


def _round_trip(device: torch.device) -> dict[str, Tensor]:
    """Read and update a test fragment while other kernels are queued, in order to detect missing synchronization."""
    start = torch.randint(-64, 64, _SHAPE, generator=torch.Generator().manual_seed(0)).float()  # sums are exact
    weight = start.to(device, copy=True)
    parameters = ModelParameters(nn.ParameterList([nn.Parameter(weight)]))
    (fragment,) = FragmentLayout.build(parameters.shapes, 1).fragments
    with ThreadPoolExecutor(1) as background:
        for _ in range(16):
            weight.add_(1)
        snapshot = parameters.read(fragment)
        weight.neg_()  # the next training step
        values = background.submit(snapshot.result).result().clone()
        correction = new_buffer(len(values), pinned_for=parameters.accelerator)
        correction.copy_(decode(encode(values, "bf16"), "bf16", values.shape))
        parameters.add_(fragment, correction.mul_(3))
        count = Download(weight.gt(0).sum())
        applied = background.submit(parameters.read(fragment).result).result()
    return {"reading": values, "applying": applied, "counting": count.result()}
