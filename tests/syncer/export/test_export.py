import json
import weakref
from collections import UserDict

import pytest
import torch
import transformers
from huggingface_hub import ModelCard
from safetensors.torch import load_file, save_file
from torch import nn

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.model_notes import NOTES_FILE, ModelNotes, ModelPart
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.errors import DiLoCoError
from hf_diloco.protocol.messages import Formats, Hello
from hf_diloco.storage import events
from hf_diloco.storage.global_model.published import PublishedTensors
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.export import weight_files
from hf_diloco.syncer.export.model_card import run_facts
from hf_diloco.syncer.export.model_directory import export_model
from hf_diloco.syncer.status.accounting import Ledger

pytestmark = pytest.mark.fast

SMALL = {"vocab_size": 64, "hidden_size": 16, "num_hidden_layers": 2, "num_attention_heads": 2}


def tiny(kind: str):
    if kind == "gpt2":
        config = transformers.GPT2Config(vocab_size=64, n_embd=16, n_layer=2, n_head=2, n_positions=32)
        return transformers.GPT2LMHeadModel(config), transformers.AutoModelForCausalLM
    if kind == "bert":
        config = transformers.BertConfig(**SMALL, intermediate_size=32, max_position_embeddings=32)
        return transformers.BertForMaskedLM(config), transformers.AutoModelForMaskedLM
    if kind == "mixtral":
        config = transformers.MixtralConfig(
            **SMALL, intermediate_size=32, num_key_value_heads=1, num_local_experts=3, num_experts_per_tok=2
        )
        return transformers.MixtralForCausalLM(config), transformers.AutoModelForCausalLM
    config = transformers.LlamaConfig(
        **SMALL, intermediate_size=32, num_key_value_heads=1, tie_word_embeddings=kind == "llama tied"
    )
    return transformers.LlamaForCausalLM(config), transformers.AutoModelForCausalLM


def parts(model, directory):
    """Return the parameters, other tensors and files that the first learner uploads."""
    for parameter in model.parameters():
        nn.init.normal_(parameter)  # including biases and norms, so that all tensors differ
    values = {name: parameter.detach().clone() for name, parameter in model.named_parameters()}
    known = {id(parameter) for parameter in model.parameters()}
    auxiliary = {
        name: tensor.clone() for name, tensor in model.state_dict(keep_vars=True).items() if id(tensor) not in known
    }
    model.config.architectures = [type(model).__name__]
    files = {"config.json": model.config.to_json_string(use_diff=False).encode(), "tokenizer.json": b"{}"}
    return values, auxiliary, files


def assert_equal(loaded, model):
    expected, found = model.state_dict(), loaded.state_dict()
    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        assert found[name].dtype == tensor.dtype, name
        assert torch.equal(found[name], tensor), name


@pytest.mark.parametrize("kind", ["llama tied", "llama untied", "gpt2", "mixtral", "bert"])
def test_exported_model_loads_with_identical_values(tmp_path, kind):
    model, auto_class = tiny(kind)
    export_model(*parts(model, tmp_path), tmp_path / "model", {"learners": 2})
    loaded, info = auto_class.from_pretrained(tmp_path / "model", output_loading_info=True)
    assert not any(info.values()), info
    assert_equal(loaded, model)
    assert (tmp_path / "model" / "tokenizer.json").read_bytes() == b"{}"
    assert "- learners: 2" in (tmp_path / "model" / "README.md").read_text()
    assert [item.name for item in tmp_path.iterdir()] == ["model"]


class Lazy(UserDict):
    """A mapping that creates tensors on access and tracks the peak number of elements in memory."""

    def __init__(self, tensors):
        super().__init__(tensors)
        self.arrays, self.peak = [], 0

    def __getitem__(self, name):
        array = self.data[name].numpy().copy()
        self.arrays.append(weakref.ref(array))
        self.peak = max(self.peak, sum(alive().size for alive in self.arrays if alive() is not None))
        return torch.from_numpy(array)


@pytest.mark.parametrize("is_sharded", [False, True])
@pytest.mark.parametrize("kind", ["llama tied", "mixtral", "bert"])
def test_export_loads_layers_in_batches(tmp_path, monkeypatch, kind, is_sharded):
    monkeypatch.setattr(weight_files, "_BATCH_BYTES", 1)
    if is_sharded:
        monkeypatch.setattr(weight_files, "_SHARD_BYTES", 15_000)
    model, auto_class = tiny(kind)
    values, auxiliary, files = parts(model, tmp_path)
    lazy, out = Lazy(values), tmp_path / "model"
    assert export_model(lazy, auxiliary, files, out) is None
    assert lazy.peak < model.num_parameters() / 2
    assert (out / "model.safetensors.index.json").exists() == is_sharded
    assert len({path.stat().st_mode for path in out.iterdir()}) == 1
    assert_equal(auto_class.from_pretrained(out), model)


def test_custom_model_is_loaded_one_tensor_at_a_time(tmp_path):
    values = {f"layers.{index}.weight": torch.randn(4, 4) for index in range(5)}
    lazy = Lazy(values)
    lazy.shapes = {name: tensor.shape for name, tensor in values.items()}
    export_model(lazy, {}, {}, tmp_path / "model")
    assert (len(lazy.arrays), lazy.peak) == (5, 16)
    torch.testing.assert_close(load_file(tmp_path / "model" / "model.safetensors"), values, rtol=0, atol=0)


def test_tensors_of_any_dtype_and_shape_are_exported(tmp_path):
    numbers = torch.arange(6)
    dtypes = (torch.bool, torch.uint8, torch.int16, torch.int64, torch.bfloat16, torch.float64)
    tensors = {str(dtype): numbers[:3].to(dtype) for dtype in dtypes}
    tensors |= {"scalar": numbers[1], "strided": numbers[1::9], "transposed": numbers.view(2, 3).T}
    tensors |= {"empty": torch.ones(0, 3), "empty vector": numbers[:0:2], "all": numbers, "tied": numbers}
    export_model({}, tensors, {}, tmp_path / "model")
    expected = {name: tensor.float() if tensor.is_floating_point() else tensor for name, tensor in tensors.items()}
    torch.testing.assert_close(load_file(tmp_path / "model" / "model.safetensors"), expected, rtol=0, atol=0)


def test_temporary_files_are_deleted_as_they_are_read(tmp_path, monkeypatch):
    monkeypatch.setattr(weight_files, "_BATCH_BYTES", 1)
    weights = {name: weight_files.Weight(torch.float32, (2,), lambda: torch.ones(2)) for name in "ab"}
    with weight_files.converted(weights, lambda state, out: save_file(state, out / "x.safetensors"), tmp_path) as saved:
        assert saved["a"].read().tolist() == [1, 1]
        assert len(list(tmp_path.rglob("*.safetensors"))) == 1


@pytest.mark.parametrize("kind", ["llama tied", "llama untied", "mixtral", "bert"])
@pytest.mark.parametrize("num_fragments", [1, 9])
def test_tensors_that_share_a_fragment_are_not_taken_for_tied_ones(tmp_path, kind, num_fragments):
    model, auto_class = tiny(kind)
    values, auxiliary, files = parts(model, tmp_path)
    layout = FragmentLayout.build({name: tensor.shape for name, tensor in values.items()}, num_fragments)
    fragments = [
        torch.cat([values[part.name][part.first_row : part.last_row].flatten() for part in fragment.slices])
        for fragment in layout.fragments
    ]
    published = PublishedTensors(layout, fragments.__getitem__)
    export_model(published, auxiliary, files, tmp_path / "model")
    assert_equal(auto_class.from_pretrained(tmp_path / "model"), model)
    copied = published.copy()
    for fragment in fragments:
        fragment.zero_()
    torch.testing.assert_close(copied, values, rtol=0, atol=0)


def facts_of(ledger, coverage=()):
    hello = Hello(
        incarnation="a", host="h", shapes=(("weight", (1,)),), constants_digest="x", total_steps=12, num_shards=None,
        library_version="1", global_step=0, held=(),
    )  # fmt: skip
    return run_facts(RunSpec.from_first(SyncerConfig(num_fragments=1), 0, hello), ledger, coverage, 12, 12)


def test_model_card_reports_data_coverage(tmp_path):
    coverage = Coverage(dataset="a", learner_ids=(0, 1), num_examples=100, num_trained=90, num_unread=10)
    facts = facts_of(Ledger(1), [coverage])
    export_model({"weight": torch.ones(1)}, {}, {}, tmp_path / "model", facts)
    assert f"- data: {coverage}\n" in (tmp_path / "model" / "README.md").read_text()


@pytest.mark.parametrize("path", ["../file", "a/../../file", "{tmp_path}/file"])
def test_export_rejects_paths_outside_model_directory(tmp_path, path):
    path = path.format(tmp_path=tmp_path)
    for notes in (ModelNotes(paths={"file": path}), ModelNotes(parts=(ModelPart(directory=path),))):
        with pytest.raises(DiLoCoError, match="not inside"):
            export_model({}, {}, {"file": b"", NOTES_FILE: notes.to_bytes()}, tmp_path / "model")


def test_export_records_base_model_and_omits_metadata_file(tmp_path):
    values, auxiliary, files = parts(tiny("gpt2")[0], tmp_path)
    files[NOTES_FILE] = ModelNotes(base_model="some/model").to_bytes()
    export_model(values, auxiliary, files, tmp_path / "model")
    assert ModelCard.load(tmp_path / "model" / "README.md").data.base_model == "some/model"
    assert not (tmp_path / "model" / NOTES_FILE).exists()


def test_mixtral_uses_hub_tensor_names(tmp_path):
    from safetensors import safe_open

    export_model(*parts(tiny("mixtral")[0], tmp_path), tmp_path / "model")
    with safe_open(tmp_path / "model" / "model.safetensors", "pt") as file:
        assert "model.layers.0.block_sparse_moe.experts.0.w1.weight" in file.keys()  # noqa: SIM118


def test_bf16_run_is_exported_in_fp32(tmp_path):
    model, auto_class = tiny("llama tied")
    values, auxiliary, files = parts(model, tmp_path)
    config = json.loads(files["config.json"])
    files["config.json"] = json.dumps({**config, "dtype": "bfloat16"}).encode()
    auxiliary["model.norm.weight"] = values.pop("model.norm.weight").to(torch.bfloat16)  # a frozen one
    export_model(values, auxiliary, files, tmp_path / "model")
    loaded = auto_class.from_pretrained(tmp_path / "model")
    assert {parameter.dtype for parameter in loaded.parameters()} == {torch.float32}
    assert torch.equal(loaded.model.norm.weight, auxiliary["model.norm.weight"].float())
    assert torch.equal(loaded.lm_head.weight, values["model.embed_tokens.weight"])
    assert json.loads((tmp_path / "model" / "config.json").read_text())["dtype"] == "float32"


@pytest.mark.parametrize(
    ("config", "why"),
    [
        ({"architectures": ["MyModel"]}, "MyModel"),
        ({"architectures": ["AutoConfig"]}, "AutoConfig"),
        ({}, "none named"),
        (None, None),
        ({"architectures": ["LlamaForCausalLM"], **SMALL, "intermediate_size": 32}, "is missing in the run"),
        ({"architectures": ["LlamaForCausalLM"], "hidden_size": -1}, "cannot be built"),
    ],
)
def test_custom_model_keeps_its_tensor_names(tmp_path, config, why):
    values = {"body.weight": torch.randn(3, 4)}
    files = {} if config is None else {"config.json": json.dumps(config).encode()}
    notice = export_model(values, {"count": torch.tensor(3)}, files, tmp_path / "model")
    assert why in notice if why else notice is None
    loaded = load_file(tmp_path / "model" / "model.safetensors")
    assert torch.equal(loaded["body.weight"], values["body.weight"])
    assert loaded["count"] == 3


def test_shape_mismatch_is_reported(tmp_path):
    values, auxiliary, files = parts(tiny("llama tied")[0], tmp_path)
    values["model.norm.weight"] = torch.ones(17)
    notice = export_model(values, auxiliary, files, tmp_path / "model")
    assert "model.norm.weight has shape [17] in the run, but has shape [16]" in notice


def test_existing_model_is_replaced_completely(tmp_path):
    out = tmp_path / "model"
    out.mkdir()
    (out / "old.txt").write_text("old")
    model, auto_class = tiny("llama untied")
    export_model(*parts(model, tmp_path), out)
    assert not (out / "old.txt").exists()
    assert_equal(auto_class.from_pretrained(out), model)


def test_failed_export_keeps_the_earlier_one(tmp_path, monkeypatch):
    def fill_disk(weights, target, **options):
        weight_files.write_weights(weights, target, **options)
        target.write_bytes(target.read_bytes()[:100])
        raise OSError("No space left on device")

    out = tmp_path / "model"
    export_model(*parts(tiny("llama untied")[0], tmp_path), out)
    earlier = {path: path.read_bytes() for path in out.iterdir()}
    monkeypatch.setattr("hf_diloco.syncer.export.model_directory.write_weights", fill_disk)
    with pytest.raises(DiLoCoError, match=r"could not be written.*No space left"):
        export_model(*parts(tiny("gpt2")[0], tmp_path), out)
    assert {path: path.read_bytes() for path in out.iterdir()} == earlier
    assert list(tmp_path.iterdir()) == [out]


def test_export_below_a_file_is_refused(tmp_path):
    (tmp_path / "file").write_text("kept")
    with pytest.raises(DiLoCoError, match="could not be written"):
        export_model(*parts(tiny("gpt2")[0], tmp_path), tmp_path / "file" / "model")
    assert (tmp_path / "file").read_text() == "kept"


def test_weight_files_are_skipped_and_file_names_validated(tmp_path):
    values, auxiliary, files = parts(tiny("gpt2")[0], tmp_path)
    export_model(values, auxiliary, {**files, "pytorch_model.bin": b"evil", "README.md": b"x"}, tmp_path / "model")
    assert not (tmp_path / "model" / "pytorch_model.bin").exists()
    assert "hf-diloco" in (tmp_path / "model" / "README.md").read_text()
    with pytest.raises(DiLoCoError, match="plain file name"):
        export_model(values, auxiliary, {"../evil": b""}, tmp_path / "model")


@pytest.mark.parametrize("config", [b"{", b"[]", b"\xff"])
def test_invalid_model_config_raises(tmp_path, config):
    with pytest.raises(DiLoCoError, match=r"config\.json"):
        export_model({}, {}, {"config.json": config}, tmp_path / "model")


def test_card_gives_the_interval_and_the_formats_that_were_used():
    ledger = Ledger(1)
    ledger.begin(0)
    update = events.Participant(learner_id=0, update_id="a/1", steps=3, tokens=3, wire_format="bf16")
    merge = events.Round(round=(1, 1), fragment_index=0, version=(1, 1), digest="", participants=[update, update])
    for formats in (None, *[Formats("bf16", "int8")] * 3):
        merge.formats = formats
        ledger.add_merge(merge.participants)
        ledger.formats.add(merge)
    facts = facts_of(ledger)
    assert facts["fragments"] == "1, each synchronized every 3.0 steps on average"
    assert facts["wire format"] == "bf16 for updates; int8 (75.0%), bf16 (25.0%) for merged parameters"
    assert facts_of(Ledger(1))["wire format"] == "not recorded"
