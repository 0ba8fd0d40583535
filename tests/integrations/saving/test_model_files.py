"""Tests that the exported model, loaded with the usual loader, behaves like the output of save_model()."""

import tempfile
import uuid
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import peft
import pytest
import torch
import transformers
from huggingface_hub import ModelCard, PyTorchModelHubMixin
from safetensors.torch import load_file, save_file
from torch.utils.data import DataLoader
from trainers import DEADLINE_SECONDS, adapter, make_model
from transformers import AutoTokenizer, BertConfig, BertTokenizer, DataCollatorWithPadding, TrainerCallback

from hf_diloco.data.tokens import TokenCounter
from hf_diloco.errors import IncompleteResultError, UnsupportedError
from hf_diloco.integrations.shared.saving.model_files import model_files
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.syncer.export.model_directory import export_model

SMALL = {"vocab_size": 8, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 16}


def make_tokenizer(words="abc"):
    return BertTokenizer(vocab={w: i for i, w in enumerate(["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *words])})


def export(model, out):
    parameters = ModelParameters(model)
    export_model(parameters.trainable, dict(parameters.auxiliary_values()), model_files(parameters), out)
    return str(out)


class Policy(torch.nn.Linear, PyTorchModelHubMixin):
    def __init__(self, width: int, dtype: str = "an argument that Transformers would rewrite"):
        super().__init__(width, 1)


@pytest.mark.fast
def test_model_with_hub_mixin_loads_from_the_export(tmp_path):
    model = Policy(width=8)
    model.save_pretrained(tmp_path / "own")
    loaded = Policy.from_pretrained(export(model, tmp_path / "model"))
    torch.testing.assert_close(loaded.state_dict(), model.state_dict(), rtol=0, atol=0)
    assert (tmp_path / "model" / "config.json").read_text() == (tmp_path / "own" / "config.json").read_text()
    assert ModelCard.load(tmp_path / "model" / "README.md").data.library_name == "pytorch"


@pytest.mark.fast
def test_configuration_that_saves_itself_is_exported():
    class HubMixin(torch.nn.Linear):  # as in LeRobot
        config = SimpleNamespace(save_pretrained=lambda path: (path / "config.json").write_text('{"type": "act"}'))

    assert model_files(ModelParameters(HubMixin(2, 1)))["config.json"] == b'{"type": "act"}'


class RenamesLabels(TrainerCallback):
    def on_step_begin(self, args, state, control, model=None, **kwargs):
        model.config.id2label = {0: "red", 1: f"step {state.global_step}"}


@pytest.mark.fast
def test_configuration_changes_during_training_are_exported(run):
    run = run(expected_learners=1)
    trainer = run.trainer(0, RenamesLabels(), model=transformers.BertForSequenceClassification(BertConfig(**SMALL)))
    trainer.train_dataset = [{"input_ids": [2, 5, 3], "labels": [1.0, 1.0]}] * 32
    trainer.data_collator = DataCollatorWithPadding(make_tokenizer())
    run.train(trainer)
    trainer.save_model()
    saved, exported = (
        transformers.pipeline("text-classification", str(path)) for path in (run.path / "out", run.directory.model)
    )
    assert exported.model.config.problem_type == "multi_label_classification"
    scores = [{row["label"]: row["score"] for row in classify("a", top_k=None)} for classify in (saved, exported)]
    assert scores[1] == pytest.approx(scores[0], abs=1e-6)


@pytest.mark.fast
@pytest.mark.parametrize("is_lost_at_the_end", [False, True])
def test_learner_fails_if_the_export_lacks_its_configuration(run, monkeypatch, tmp_path, failures, is_lost_at_the_end):
    class LosesDirectory(RenamesLabels):
        def on_step_begin(self, args, state, control, **kwargs):
            is_lost = is_lost_at_the_end or state.global_step == 0
            monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "deleted" if is_lost else tmp_path))
            super().on_step_begin(args, state, control, **kwargs)

    run = run(expected_learners=1)
    run.train(trainer := run.trainer(0, LosesDirectory()))
    labels = transformers.AutoConfig.from_pretrained(run.directory.model).id2label
    assert (labels != trainer.model.config.id2label) == is_lost_at_the_end
    assert failures == ([78] if is_lost_at_the_end else [])


@pytest.mark.fast
def test_learner_without_a_guard_saves_an_unsent_configuration_and_raises(run, monkeypatch, tmp_path):
    class LosesDirectory(RenamesLabels):
        def on_step_begin(self, args, state, control, **kwargs):
            monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "deleted"))
            super().on_step_begin(args, state, control, **kwargs)

    run = run(expected_learners=1)
    trainer = run.trainer(0, LosesDirectory())
    run.thread.start()
    with pytest.raises(IncompleteResultError, match="Use the configuration that this learner saves"):
        trainer.train()
    adapter(trainer).close()
    run.thread.join(DEADLINE_SECONDS)
    checkpoint = Path(trainer.args.output_dir, "checkpoint-6")
    assert transformers.AutoConfig.from_pretrained(checkpoint).id2label == trainer.model.config.id2label
    exported, saved = (load_file(path / "model.safetensors") for path in (run.directory.model, checkpoint))
    torch.testing.assert_close(exported, saved)


class FailsOnFirstBatch(TrainerCallback):
    def on_step_begin(self, args, state, control, **kwargs):
        raise KeyError("label")


@pytest.mark.fast
def test_retry_replaces_config_from_failed_attempt(run):
    run = run(expected_learners=1)
    broken, fixed = run.trainer(0, FailsOnFirstBatch()), run.trainer(0)
    broken.model.config.attempt, fixed.model.config.attempt = "broken", "fixed"

    def one_after_the_other():
        with pytest.raises(KeyError):
            broken.train()
        fixed.train()

    run.train(SimpleNamespace(train=one_after_the_other))
    assert transformers.AutoConfig.from_pretrained(run.directory.model).attempt == "fixed"


@pytest.mark.fast
def test_replacement_with_its_own_copy_of_the_base_model_does_not_rename_it(run, tmp_path):
    def script(name, *callbacks):
        make_model().save_pretrained(tmp_path / name)
        base = transformers.AutoModelForCausalLM.from_pretrained(tmp_path / name)
        return run.trainer(0, *callbacks, model=peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM")))

    def one_after_the_other():
        with pytest.raises(KeyError):
            lost.train()
        replacement.train()

    run = run(expected_learners=1)
    lost, replacement = script("base", FailsOnFirstBatch()), script("private")
    run.train(SimpleNamespace(train=one_after_the_other))
    assert peft.PeftConfig.from_pretrained(run.directory.model).base_model_name_or_path == str(tmp_path / "base")
    assert not run.lines("warning")


@pytest.mark.fast
def test_tokenizer_is_found_unless_ambiguous(tmp_path, caplog):
    tokenizer = make_tokenizer()
    tokenizer.chat_template = {"default": "one", "tool use": "two"}  # the second is saved in a subdirectory
    loaded = AutoTokenizer.from_pretrained(export(make_model(), tmp_path / "model"))
    assert (loaded.get_vocab(), loaded.chat_template) == (tokenizer.get_vocab(), tokenizer.chat_template)

    other = make_tokenizer("xyz")
    assert "tokenizer.json" not in model_files(ModelParameters(make_model()))
    assert "Pass processing_class" in caplog.text

    _loader = DataLoader([], collate_fn=DataCollatorWithPadding(other))
    assert AutoTokenizer.from_pretrained(export(make_model(), tmp_path / "model")).get_vocab() == other.get_vocab()


class CustomModel(transformers.BertModel):
    _auto_class = "AutoModel"


@pytest.mark.fast
def test_custom_model_code_is_exported(tmp_path):
    model = CustomModel(BertConfig(**SMALL))
    files = model_files(ModelParameters(model))
    model.save_pretrained(tmp_path)
    for name in ("config.json", "test_model_files.py"):
        assert files[name] == (tmp_path / name).read_bytes()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["dense", "router", "static", "lora"])
def test_sentence_transformer_token_count_and_export(tmp_path, kind):
    from peft import LoraConfig
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.sentence_transformer import modules

    def encoder():
        return [modules.Transformer(base), modules.Pooling(16, "cls"), modules.Dense(16, 4), modules.Normalize()]

    base = str(tmp_path / "base")
    make_tokenizer().save_pretrained(base)
    transformers.BertModel(BertConfig(**SMALL)).save_pretrained(base)
    layers = encoder()
    if kind == "router":
        layers = [modules.Router.for_query_document(layers, encoder())]
    elif kind == "static":
        layers = [modules.StaticEmbedding(make_tokenizer(), embedding_dim=4)]
    model = SentenceTransformer(modules=layers, prompts={"query": "c "}, device="cpu")
    if kind == "lora":
        model.add_adapter(LoraConfig())
    for parameter in model.parameters():
        if parameter.requires_grad:
            torch.nn.init.normal_(parameter, std=0.3)

    counter = TokenCounter(model)
    counter.attach()
    model(model.preprocess(["a b", "c"]))
    assert counter.end_step().tokens == (3 if kind == "static" else 7)

    exported = SentenceTransformer(export(model, tmp_path / "exported"), device="cpu")
    model.save_pretrained(str(tmp_path / "saved"), create_model_card=False)
    saved = SentenceTransformer(str(tmp_path / "saved"), device="cpu")
    torch.testing.assert_close(exported.encode_query("a b"), saved.encode_query("a b"))
    torch.testing.assert_close(exported.encode_document("a b"), saved.encode_document("a b"))


def sentence_model_with_head(save):
    """Return a Sentence Transformers model whose last module is saved by ``save(module, directory)``."""
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.sentence_transformer import modules

    class Head(modules.Dense):
        def save(self, output_path, *args, **kwargs):
            self.save_config(output_path)
            save(self, Path(output_path))

    embedding = modules.StaticEmbedding(make_tokenizer(), embedding_dim=4)
    return SentenceTransformer(modules=[embedding, Head(4, 2)], device="cpu")


@pytest.mark.long
@pytest.mark.parametrize("name", ["pytorch_model.bin", "head.pt", "head.safetensors"])
def test_sentence_module_gets_its_trained_weights_in_the_file_that_it_writes(tmp_path, name):
    save, load = (save_file, load_file) if name.endswith(".safetensors") else (torch.save, torch.load)
    model = sentence_model_with_head(lambda head, directory: save(head.state_dict(), directory / name))
    parameters = ModelParameters(model)
    files = model_files(parameters)
    torch.nn.init.normal_(model[1].linear.weight)
    export_model(parameters.trainable, dict(parameters.auxiliary_values()), files, tmp_path / "out")
    torch.testing.assert_close(load(tmp_path / "out" / "1_Head" / name), model[1].state_dict())


@pytest.mark.long
@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("head.pt", lambda weight, path: torch.save(weight, path)),
        ("head.npy", lambda weight, path: np.save(path, weight.detach().numpy())),
        ("head.json", lambda weight, path: path.write_text(str(weight.tolist()))),
    ],
)
def test_sentence_module_whose_file_is_no_state_dict_is_refused_until_it_saves_one(tmp_path, name, write):
    model = sentence_model_with_head(lambda head, directory: write(head.linear.weight, directory / name))
    weight = model[1].linear.weight.detach().clone()
    with pytest.raises(UnsupportedError, match=f"Head.*1_Head/{name}.*save_torch_weights"):
        model_files(ModelParameters(model))
    assert torch.equal(model[1].linear.weight, weight)
    model[1].requires_grad_(False)
    model_files(ModelParameters(model))

    def save_with_other_files(head, directory):
        head.save_torch_weights(str(directory))
        np.save(directory / "labels.npy", np.arange(3))
        (directory / "id.txt").write_text(uuid.uuid4().hex)

    model = sentence_model_with_head(save_with_other_files)
    out = export(model, tmp_path / "out")
    torch.testing.assert_close(load_file(f"{out}/1_Head/model.safetensors"), model[1].state_dict())


@pytest.mark.long
def test_check_of_a_sound_sentence_module_costs_one_more_save():
    saves = []
    model = sentence_model_with_head(lambda head, directory: saves.append(head.save_torch_weights(str(directory))))
    model_files(ModelParameters(model))
    assert len(saves) == 2


@pytest.mark.fast
@pytest.mark.parametrize("part", ["feature_extractor", "separate extractor"])
def test_whole_processor_is_exported_if_trainer_has_one_part(tmp_path, part):
    processor = transformers.WhisperProcessor(transformers.WhisperFeatureExtractor(feature_size=40), make_tokenizer())
    given = getattr(processor, part, transformers.WhisperFeatureExtractor(feature_size=40))
    for name, content in model_files(ModelParameters(make_model()), given).items():
        (tmp_path / name).write_bytes(content)
    loaded = transformers.WhisperProcessor.from_pretrained(tmp_path)
    assert loaded.feature_extractor.feature_size == 40
    assert loaded.tokenizer.get_vocab() == processor.tokenizer.get_vocab()
