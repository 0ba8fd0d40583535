"""Tests that the syncer takes pre-trained tensors from its disk or the Hub instead of a learner's upload."""

import shutil
import socket
from types import SimpleNamespace

import pytest
import torch
from children import wait_until
from hub_models import download_model
from huggingface_hub import constants
from in_process_world import World, make_model, train
from safetensors.torch import save_file

from hf_diloco.errors import DiLoCoWarning
from hf_diloco.model.base_files import BaseMatcher, base_files, map_tensors
from hf_diloco.protocol import messages as ms
from hf_diloco.syncer import run
from hf_diloco.syncer.learners import base_model
from hf_diloco.syncer.learners.base_model import BaseFetch

fast = pytest.mark.fast


def save(model, path):
    path.parent.mkdir(parents=True, exist_ok=True)
    save_file({f"renamed.{name}": tensor for name, tensor in model.state_dict().items()}, path)


def pretrained(directory):
    model = make_model(frozen=0.3)
    model[0].bias.requires_grad_(False)
    save(model, directory / "model.safetensors")
    model.config = SimpleNamespace(name_or_path=str(directory))
    return model


def uploaded_bytes(tmp_path, monkeypatch, model, on_offer=lambda: None):
    """Begin a run, check that the syncer has the exact model, and return the size of the upload."""
    world = World(tmp_path, num_fragments=3)  # which splits the first weight
    initial = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    sizes, carry = [], world.hub._carry

    def record(learner_id, message, payload, *, up):
        if isinstance(message, ms.OfferBase):
            on_offer()
        if isinstance(message, ms.SupplyFragment | ms.SupplyConstant):
            sizes.append(payload.numel())
        carry(learner_id, message, payload, up=up)

    monkeypatch.setattr(world.hub, "_carry", record)
    world.start(train, world, 0, steps=1, model=model, lr=0.0)
    world.join()
    parameters, frozen, _ = world.syncer.model()
    torch.testing.assert_close(parameters | frozen, initial, rtol=0, atol=0)
    return sum(sizes)


@fast
@pytest.mark.parametrize(("dtype", "changed"), [(torch.float32, "0.weight"), (torch.bfloat16, "2.bias")])
def test_only_changed_tensors_are_uploaded(tmp_path, monkeypatch, dtype, changed):
    model = pretrained(tmp_path / "base").to(dtype).float()
    tensor = model.state_dict()[changed]
    tensor.view(-1)[-1] = 7
    assert uploaded_bytes(tmp_path, monkeypatch, model) == dtype.itemsize * tensor.numel()


@fast
@pytest.mark.parametrize(
    ("spoil", "num_values", "why"),
    [
        (lambda path: path.unlink(), 59, "there is no file"),
        (lambda path: path.write_bytes(b"damaged"), 59, "cannot be read"),
        (lambda path: save(make_model(frozen=0.4), path), 1, "other values for 'renamed.scale'"),
    ],
)
def test_learner_uploads_what_the_syncer_lacks_and_says_why(tmp_path, monkeypatch, spoil, num_values, why):
    model = pretrained(tmp_path / "base")
    monkeypatch.setattr(run, "BaseFetch", lambda offer, _: BaseFetch(offer, seconds_per_byte=10))
    with pytest.warns(DiLoCoWarning, match=why):
        num_bytes = uploaded_bytes(tmp_path, monkeypatch, model, lambda: spoil(tmp_path / "base/model.safetensors"))
    assert num_bytes == 4 * num_values


@fast
@pytest.mark.parametrize("has_safetensors", [False, True])
def test_upload_of_a_pickled_model_is_explained(tmp_path, monkeypatch, caplog, has_safetensors):
    model = pretrained(tmp_path / "base")
    torch.save(model.state_dict(), tmp_path / "base/pytorch_model.bin")
    if not has_safetensors:
        (tmp_path / "base/model.safetensors").unlink()
    assert uploaded_bytes(tmp_path, monkeypatch, model) == (0 if has_safetensors else 4 * 59)
    assert ("reads only safetensors" in caplog.text) != has_safetensors


def offer_from_other_host(name, cache, monkeypatch):
    """Describe a cached model, and then move the cache to `moved`, so that its paths no longer exist."""
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(cache))
    (path,) = base_files(name)
    matcher = BaseMatcher([path])
    for key, tensor in map_tensors(path).items():
        matcher.compare(key, tuple(tensor.shape), tensor)
    offer = ms.OfferBase(name=name, tensors=matcher.matches())
    shutil.move(cache, cache.with_name("moved"))
    monkeypatch.setenv("HF_HUB_CACHE", str(cache.with_name("downloads")))
    return offer


@pytest.fixture
def offer(tmp_path, monkeypatch):
    save(make_model(), tmp_path / "cache/models--someone--base/snapshots" / ("a" * 40) / "model.safetensors")
    return offer_from_other_host("someone/base", tmp_path / "cache", monkeypatch)


def fetch(offer, upload_seconds):
    return BaseFetch(offer, upload_seconds / 2 / sum(tensor.num_values for tensor in offer.tensors))


def result(fetching):
    wait_until(lambda: fetching.is_over, "the base model")
    return fetching.result()


@fast
def test_syncer_looks_in_its_own_cache(offer, tmp_path, monkeypatch):
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "moved"))
    found, warning = result(fetch(offer, 100))
    assert (len(found), warning) == (5, None)


@fast
def test_hub_is_needed_only_for_a_long_upload(offer):
    assert result(fetch(offer, 9)) == ({}, None)
    assert "HF_HUB_OFFLINE is set" in result(fetch(offer, 11))[1]


@fast
def test_other_files_than_safetensors_are_not_read(offer):
    pickled = ms.OfferBase(name="", tensors=(offer.tensors[0]._replace(path="pytorch_model.bin"),))
    assert "only safetensors" in result(fetch(pickled, 100))[1]


@pytest.mark.distributed
def test_stalled_download_is_ended_at_the_deadline(offer, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as silent_hub:
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{silent_hub.getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(base_model, "time", clock := SimpleNamespace(monotonic=lambda: 0))
        fetching = fetch(offer, 100)
        wait_until(lambda: fetching._download, "the download")
        clock.monotonic = lambda: 99
        assert not fetching.is_over
        clock.monotonic = lambda: 101
        assert "took more than 100 s" in result(fetching)[1]
        wait_until(lambda: fetching._download.returncode, "the end of the download")


@pytest.mark.long
def test_base_model_comes_from_the_hub(tmp_path, monkeypatch, hub_environment):
    name = "sentence-transformers/all-MiniLM-L6-v2"
    download_model(name, tmp_path / "cache")
    for variable, value in hub_environment.items():
        monkeypatch.setenv(variable, value)
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    offer = offer_from_other_host(name, tmp_path / "cache", monkeypatch)
    found, warning = result(fetch(offer, 1000))
    assert warning is None
    assert len(found) == len(offer.tensors) > 100
