"""Tests that fragments, token counts and losses are copied between device and host correctly and without blocking."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import typer
from host_waits import host_waits
from support.watched_model import WatchedModel
from trainers import make_model

from hf_diloco.cli.commands import device_check
from hf_diloco.cli.commands.doctor import doctor
from hf_diloco.core.device_copies import Download, upload
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.memory import new_buffer
from hf_diloco.data.tokens import TokenCounter
from hf_diloco.integrations.shared.late_loss import LateLoss
from hf_diloco.learner.model.parameters import ModelParameters

pytestmark = pytest.mark.fast

DEVICE = f"cuda:{torch.cuda.device_count() - 1}"  # if possible, not the one on which a new thread starts


def in_new_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_fragment_operations_match_cpu(dtype):
    parameters = ModelParameters(make_model().to(DEVICE, dtype))
    expected = ModelParameters(make_model().to(dtype))
    generator = torch.Generator().manual_seed(0)
    for fragment in FragmentLayout.build(parameters.shapes, 3).fragments:
        values = torch.randn(fragment.num_parameters, generator=generator)
        for change in ("add_", "write_", "add_", "reset_"):
            getattr(parameters, change)(fragment, values)
            getattr(expected, change)(fragment, values)
            assert torch.equal(parameters.read(fragment).result(), expected.read(fragment).result()), change
            assert parameters.holds(fragment, expected.read(fragment).result())


def test_auxiliary_state_is_found_and_sent_without_blocking_host():
    model = torch.nn.BatchNorm1d(4).to(DEVICE)
    model.bias.requires_grad_(False)
    watched = WatchedModel(ModelParameters(model))
    for _ in range(9):
        with host_waits() as waits:
            watched.step()
            model.bias.data += 1
            model.num_batches_tracked += 1
        assert waits == []
        torch.cuda.synchronize(DEVICE)

    # The last snapshot is taken at the ninth step, which precedes the ninth change.
    for read, count in ((lambda: in_new_thread(watched.sent), 8), (watched.end, 9)):
        values = read()
        assert values["bias"].tolist() == [count] * 4
        assert values["num_batches_tracked"] == count


def test_reading_and_updating_fragment_does_not_block_host():
    parameters = ModelParameters(make_model().to(DEVICE))
    (fragment,) = FragmentLayout.build(parameters.shapes, 1).fragments
    expected = ModelParameters(make_model()).read(fragment).result()
    ones = torch.ones(fragment.num_parameters).pin_memory()
    with host_waits() as waits:
        before = parameters.read(fragment)
        parameters.add_(fragment, ones)
        after = parameters.read(fragment)
    assert waits == []
    assert torch.equal(in_new_thread(before.result), expected)
    assert torch.equal(in_new_thread(after.result), expected + 1)


def test_read_succeeds_when_device_is_out_of_memory(monkeypatch):
    parameters = ModelParameters(make_model().to(DEVICE))
    (fragment,) = FragmentLayout.build(parameters.shapes, 1).fragments
    expected = parameters.read(fragment).result()

    def out_of_memory(*args, **kwargs):
        raise torch.OutOfMemoryError

    with monkeypatch.context() as patch, host_waits() as waits:
        patch.setattr(torch.Tensor, "to", out_of_memory)
        snapshot = parameters.read(fragment)
    parameters.add_(fragment, torch.ones(fragment.num_parameters).pin_memory())
    assert waits == []
    assert torch.equal(snapshot.result(), expected)


def test_background_thread_pins_memory_for_the_models_device():
    buffer = in_new_thread(lambda: new_buffer(8, pinned_for=torch.device(DEVICE)).fill_(1))
    assert buffer.is_pinned()
    assert upload(buffer, torch.device(DEVICE)).sum() == 8


def test_async_copy_to_host_returns_correct_value():
    one = torch.ones((), device=DEVICE)
    with host_waits() as waits:
        download = Download(one + 1)
    assert waits == []
    assert in_new_thread(download.result) == 2


def test_loss_is_copied_to_host_without_blocking():
    loss = LateLoss()
    values = torch.tensor([1.0, 2.0, float("nan")], device=DEVICE)
    with host_waits() as waits:
        for value in values:
            loss.put(value)
            assert loss.get() in (None, 1.0, 2.0)
    assert waits == []
    torch.cuda.synchronize(DEVICE)
    assert loss.get() == 2.0


def test_step_and_token_counts_stay_aligned():
    model = torch.nn.Identity()
    model.forward = lambda attention_mask: None
    masks = [torch.ones(1, 10**step, device=DEVICE) for step in range(5)]
    counter = TokenCounter(model)
    counter.attach()
    counts = []
    with host_waits() as waits:
        for step, mask in enumerate(masks):
            model(attention_mask=mask)
            if step == 2:  # the gradients overflowed
                assert counter.skip_step()
            else:
                counts.append(counter.end_step())
    assert waits == []
    counts.append(counter.flush())
    assert counts[-1].steps >= 1
    assert all(count.steps == str(count.tokens).count("1") for count in counts)
    assert sum(count.tokens for count in counts) == 11011


def test_digest_matches_cpu():
    models = [make_model(), make_model().to(DEVICE)]
    for model in models:
        model.lm_head.requires_grad_(False)
    assert len({ModelParameters(model).auxiliary_digest() for model in models}) == 1


def test_doctor_checks_each_device(capsys, monkeypatch):
    monkeypatch.setattr("hf_diloco.cli.commands.doctor._transfer", lambda: ("transfer", "not part of this test", ""))
    with contextlib.suppress(typer.Exit):  # this machine may be short of disk space
        doctor()
    lines = [line for line in capsys.readouterr().out.splitlines() if " device " in line]
    assert len(lines) == torch.cuda.device_count()
    assert all(line.startswith("ok") and "applied a fragment correctly" in line for line in lines)


def test_doctor_reports_mismatch_between_device_and_cpu(monkeypatch):
    monkeypatch.setattr(
        "hf_diloco.learner.model.parameters.upload", lambda part, device: part.to(device) + (device.type != "cpu")
    )
    _, finding, remedy = next(device_check.check_devices())
    assert "differs from the CPU after applying" in finding
    assert remedy
