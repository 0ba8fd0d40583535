"""Tests that the syncer takes pre-trained tensors from its disk or the Hub instead of a learner's upload."""

import logging
import shutil
import threading
from dataclasses import replace
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import SimpleNamespace

import pytest
import torch
from huggingface_hub import constants
from in_process_world import World, make_model
from peft import LoraConfig, get_peft_model
from safetensors.torch import save_file
from support.children import wait_until
from support.hub_models import download_model
from transformers import MixtralConfig, MixtralForCausalLM

from hf_diloco.errors import DiLoCoWarning
from hf_diloco.learner.base_offer import has_offer, make_offer
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.protocol import messages as ms
from hf_diloco.storage.base_model.files import BaseMatcher, base_files, map_tensors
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
        if isinstance(message, ms.SupplyFragment | ms.SupplyAuxiliary):
            sizes.append(payload.numel())
        carry(learner_id, message, payload, up=up)

    monkeypatch.setattr(world.hub, "_carry", record)
    learner = world.learner(0, model=model, steps=1)
    learner.join()
    learner.step(tokens=1)
    learner.finish()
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
        (lambda path: path.unlink(), 59, "There is no file"),
        (lambda path: path.write_bytes(b"damaged"), 59, "cannot be read"),
        (lambda path: save(make_model(frozen=0.4), path), 1, "other values for 'renamed.scale'"),
    ],
)
def test_learner_uploads_what_the_syncer_lacks_and_says_why(tmp_path, monkeypatch, caplog, spoil, num_values, why):
    caplog.set_level(logging.INFO, base_model.__name__)
    model = pretrained(tmp_path / "base")
    monkeypatch.setattr(run, "BaseFetch", lambda offer, _: BaseFetch(offer, seconds_per_byte=10))
    with pytest.warns(DiLoCoWarning, match="because the syncer could not load the same weights") as warned:
        num_bytes = uploaded_bytes(tmp_path, monkeypatch, model, lambda: spoil(tmp_path / "base/model.safetensors"))
    assert num_bytes == 4 * num_values
    assert why in caplog.text
    assert why not in str(warned[0].message), "learners are told nothing about the syncer's files"


def mixtral(directory, subfolder=""):
    torch.manual_seed(0)
    heads = {"num_attention_heads": 2, "num_key_value_heads": 1}
    config = MixtralConfig(vocab_size=100, hidden_size=8, intermediate_size=12, num_hidden_layers=1, **heads)
    MixtralForCausalLM(config).save_pretrained(directory / subfolder)
    return MixtralForCausalLM.from_pretrained(directory, subfolder=subfolder)


@fast
@pytest.mark.parametrize(("num_tokens", "is_frozen"), [(103, False), (103, True), (90, False)])
def test_fused_experts_and_resized_embeddings_upload_only_new_rows(tmp_path, monkeypatch, num_tokens, is_frozen):
    model = mixtral(tmp_path / "base", "text_encoder")
    model.resize_token_embeddings(num_tokens, mean_resizing=False)
    model.model.requires_grad_(not is_frozen)
    assert uploaded_bytes(tmp_path, monkeypatch, model) == 2 * max(num_tokens - 100, 0) * 8 * 4


@fast
def test_each_part_of_a_model_has_its_own_base(tmp_path, monkeypatch):
    model = make_model()
    for index, attribute in ((0, "name_or_path"), (2, "_name_or_path")):  # of Transformers and of diffusers
        save(model[index], tmp_path / attribute / "model.safetensors")
        model[index].config = SimpleNamespace(**{attribute: tmp_path / attribute})
    model.scale.data.fill_(0.3)
    assert uploaded_bytes(tmp_path, monkeypatch, model) == model.scale.nbytes


@fast
@pytest.mark.parametrize("changed", [0, 11, 12, 30, 47])
@pytest.mark.parametrize("starts", [(0, 20, 40), (40, 20, 0)])
def test_match_ends_at_the_first_changed_block(tmp_path, changed, starts):
    fused = torch.arange(48.0)
    save_file({str(index): one.clone() for index, one in enumerate(fused.view(4, 3, 4))}, tmp_path / "file")
    fused[changed] = -1
    matcher = BaseMatcher([tmp_path / "file"])
    for start in starts:
        matcher.compare("experts", (2, 6, 4), fused[start : start + 20], start)
    assert [(one.key, one.start) for one in matcher.matches()] == [(str(n), 12 * n) for n in range(changed // 12)]


@fast
@pytest.mark.parametrize("method", [True, "pissa"])
def test_upload_of_residuals_is_announced_with_its_time(tmp_path, method):
    model = get_peft_model(mixtral(tmp_path), LoraConfig(r=2, target_modules=["q_proj"], init_lora_weights=method))
    assert has_offer(model)
    _, warning = result(BaseFetch(make_offer([], ModelParameters(model)), seconds_per_byte=1))
    if method == "pissa":
        assert f"about {8 * 8 * 4} s, because the weights differ" in warning
    else:
        assert warning is None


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
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(cache.with_name("downloads")))
    monkeypatch.setenv("HF_HUB_CACHE", constants.HF_HUB_CACHE)
    return offer


@pytest.fixture
def offer(tmp_path, monkeypatch):
    save(make_model(), tmp_path / "cache/models--someone--base/snapshots" / ("a" * 40) / "unet/model.safetensors")
    return offer_from_other_host("someone/base", tmp_path / "cache", monkeypatch)


def with_fields(offer, **fields):
    return replace(offer, tensors=tuple(one._replace(**fields) for one in offer.tensors))


def fetch(offer, upload_seconds):
    return BaseFetch(offer, upload_seconds / 4 / sum(tensor.num_values for tensor in offer.tensors))


def result(fetching):
    wait_until(lambda: fetching.is_over, "the base model")
    return fetching.result()


@fast
@pytest.mark.parametrize("change", [("", ""), ("/", "\\"), ("a" * 40, "c" * 40)], ids=["same", "windows", "commit"])
def test_syncer_looks_in_its_own_cache(offer, tmp_path, monkeypatch, change):
    offer = with_fields(offer, path=offer.tensors[0].path.replace(*change))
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


@fast
@pytest.mark.parametrize("seconds_per_byte", [None, 0.0])
def test_size_decides_if_the_speed_is_unknown(offer, seconds_per_byte):
    assert result(BaseFetch(with_fields(offer, num_values=1_200_000), seconds_per_byte)) == ({}, None)
    _, warning = result(BaseFetch(with_fields(offer, num_values=1_300_000), seconds_per_byte))
    assert warning.startswith("26 MB")
    assert "2 s at 100 Mbit/s, because HF_HUB_OFFLINE is set" in warning


@fast
def test_only_files_of_the_loaded_model_are_downloaded(offer):
    path = offer.tensors[0].path
    assert "HF_HUB_OFFLINE" in result(fetch(replace(offer, name=path.rpartition("/")[0]), 100))[1]
    for other in (path.replace("someone", "operator"), path.replace("/unet/", "/../")):
        assert "could not load the same weights" in result(fetch(with_fields(offer, path=other), 100))[1]


class MockHub(BaseHTTPRequestHandler):
    def do_HEAD(self):
        hub = self.server
        hub.logins.add(self.headers["Authorization"])
        self.send_response(hub.status)
        for header in {"X-Repo-Commit": "a" * 40, "ETag": "b" * 64, "Content-Length": len(hub.content)}.items():
            self.send_header(*header)
        self.end_headers()

    def do_GET(self):
        if "/resolve/" not in self.path:
            self.send_error(404)
            return
        self.do_HEAD()
        self.server.num_downloads += 1
        if self.server.stalls:
            self.rfile.read()  # until the client disconnects
        else:
            self.wfile.write(self.server.content)


@pytest.fixture
def hub(offer, tmp_path, monkeypatch):
    """Serve the offered file on loopback to a syncer whose operator is logged in."""
    with ThreadingHTTPServer(("127.0.0.1", 0), MockHub) as hub:
        hub.content = next(tmp_path.glob("moved/**/*.safetensors")).read_bytes()
        hub.status, hub.stalls, hub.num_downloads, hub.logins = 200, False, 0, set()
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{hub.server_port}")
        monkeypatch.setenv("HF_HOME", str(tmp_path / "home"))
        monkeypatch.setenv("HF_TOKEN", "dummy")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setenv("HF_HUB_OFFLINE", "0")
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        threading.Thread(target=hub.serve_forever, args=(0.01,), daemon=True).start()
        yield hub
        hub.shutdown()
    assert hub.logins == {None}


def cache_entries(tmp_path):
    return {path.name for path in (tmp_path / "downloads").iterdir()} - {".locks"}


@pytest.mark.distributed
def test_download_is_kept_only_if_it_has_the_offered_tensors(offer, hub, tmp_path, monkeypatch):
    # This is the least free space that allows the download.
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=2 * len(hub.content) - 1))
    (tmp_path / "downloads/.hf-diloco-download-0/left-by-a-killed-syncer").mkdir(parents=True)
    assert not result(fetch(with_fields(offer, digest="other"), 100))[0]
    assert cache_entries(tmp_path) == set()
    for _ in range(2):
        assert len(result(fetch(offer, 100))[0]) == 5
    assert (hub.num_downloads, cache_entries(tmp_path)) == (2, {"models--someone--base"})


@pytest.mark.distributed
def test_gated_model_is_left_to_the_operator(offer, hub, tmp_path, monkeypatch):
    hub.status = 401
    _, warning = result(fetch(offer, 100))
    assert "gated or private" in warning
    assert f"`hf download someone/base --revision {'a' * 40} --include unet/model.safetensors`" in warning
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "moved"))
    found, warning = result(fetch(offer, 100))
    assert (len(found), warning) == (5, None), "the operator's own download needs no login"


@pytest.mark.distributed
@pytest.mark.parametrize("limit", ["offer", "disk"])
def test_size_of_a_download_is_limited(offer, hub, monkeypatch, limit):
    if limit == "offer":
        hub.content = bytes(2 << 20)
    else:
        monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=2 * len(hub.content) - 2))
    assert "exceeds the size limit" in result(fetch(offer, 100))[1]
    assert hub.num_downloads == 0


@pytest.mark.distributed
def test_stalled_download_is_removed_at_the_deadline(offer, hub, tmp_path, monkeypatch):
    hub.stalls = True
    monkeypatch.setattr(base_model, "time", clock := SimpleNamespace(monotonic=lambda: 0))
    fetching = fetch(offer, 100)
    wait_until(lambda: hub.num_downloads, "the download")
    clock.monotonic = lambda: 99
    assert not fetching.is_over
    assert cache_entries(tmp_path)
    clock.monotonic = lambda: 101
    assert "took more than 100 s" in result(fetching)[1]
    wait_until(lambda: not cache_entries(tmp_path), "the removal of the download")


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
