"""Tests that the parts of a divided device batch add up to the whole, and that other losses keep their batch."""

import itertools
import re

import datasets
import pytest
import torch
from test_attached_loop import accelerator  # noqa: F401
from tokenizers import Tokenizer, models
from torch import nn
from torch.nn import functional
from torch.utils.data import DataLoader
from trainers import make_model, make_trainer, plugin
from transformers import PreTrainedTokenizerFast, Trainer, TrainerCallback, TrainingArguments
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

from hf_diloco import DiLoCoCallback, DiLoCoPlugin
from hf_diloco.errors import ConfigError
from hf_diloco.integrations.trainer.known_losses import known_loss
from hf_diloco.learner.leader import Leader
from hf_diloco.protocol.learner.step_budget import StepBudget
from hf_diloco.protocol.syncer.progress.recipe import Recipe

pytestmark = [
    pytest.mark.conformance,
    pytest.mark.fast,
    pytest.mark.filterwarnings("ignore:`gradient_checkpointing` is deprecated"),
]

# Each epoch is one batch, of which a learner takes 2, 4 and 2 examples in turn.
LENGTHS = [3, 9, 4, 12, 11, 2, 3, 6]
BATCH_SIZE, PARTS, NUM_EPOCHS = len(LENGTHS), [2, 4, 2], 6
TEXTS = [[3 + (7 * row + 5 * place) % 60 for place in range(size)] for row, size in enumerate(LENGTHS)]
CLASS_WEIGHTS = torch.tensor([1.0, 10.0, 3.0])


@pytest.fixture(autouse=True)
def _third_of_each_step(monkeypatch):
    """Give the only learner a third of each step, as if there were two more."""
    monkeypatch.setattr(Recipe, "adapt", lambda self, learner_id, schedule: schedule._replace(batch_share=1 / 3))
    monkeypatch.setattr(StepBudget, "share_with_reserve", lambda self, schedule, progress: schedule.batch_share)
    monkeypatch.setattr(StepBudget, "min_share", lambda self, progress: 0.0)
    monkeypatch.setattr(Leader, "has_peers", True)


def gradient_of(model):
    return torch.cat([one.grad.flatten() for one in model.parameters() if one.grad is not None])


def assert_parts_add_up(whole, parts):
    """Each learner's gradient is that of an average step, and the run averages three of them."""
    torch.testing.assert_close(sum(parts[-3:]) / 3, whole, atol=1e-5 * float(whole.abs().max()), rtol=1e-4)
    assert not torch.allclose(parts[-1], whole, rtol=0.1)


def said(capsys):
    return re.findall(r"\[learner 0\] ((?:divides|keeps) .*)", capsys.readouterr().err)


class Gradients(TrainerCallback):
    def __init__(self):
        self.values = []

    def on_pre_optimizer_step(self, *args, model, **kwargs):
        self.values.append(gradient_of(model))


def pad(rows):
    labels = nn.utils.rnn.pad_sequence([torch.tensor(row["input_ids"]) for row in rows], True, -100)
    return {"input_ids": labels.clamp(min=0), "attention_mask": (labels >= 0).long(), "labels": labels}


def tokenizer():
    letters = Tokenizer(models.BPE({chr(ord("0") + index): index for index in range(64)}, []))
    return PreTrainedTokenizerFast(tokenizer_object=letters, pad_token="0", bos_token="1", eos_token="2")


def plain(arguments):
    return Trainer(make_model(), TrainingArguments(**arguments), pad, [{"input_ids": text} for text in TEXTS])


def own_mean(arguments):
    """Return a Trainer that averages over the labels of each batch, and gives them weights."""

    class Weighted(Trainer):
        loss_is_scaled_for_ga = False

        def compute_loss(self, model, inputs, num_items_in_batch=None):
            logits = model(inputs["input_ids"], inputs["attention_mask"]).logits
            return functional.cross_entropy(logits.transpose(1, 2), inputs["labels"], torch.arange(64.0))

    return Weighted(make_model(), TrainingArguments(**arguments), pad, [{"input_ids": text} for text in TEXTS])


def sft(arguments, texts=TEXTS, **options):
    args = SFTConfig(**arguments, **options, bf16=False, gradient_checkpointing=False, shuffle_dataset=False)
    rows = datasets.Dataset.from_dict({"input_ids": texts})
    return SFTTrainer(make_model(), args, train_dataset=rows, processing_class=tokenizer())


def packed_sft(arguments):
    """The rows hold one to three texts. The first token of each has no label, and the batch is a single row."""
    texts = [text[:size] for text in TEXTS[3:5] for size in (11, 11, 8, 5, 4, 3, 3)]
    trainer = sft(arguments, texts, packing=True, max_length=12)
    assert len(trainer.train_dataset) == BATCH_SIZE
    return trainer


def dpo(arguments, **options):
    answers = ["".join(chr(ord("0") + token) for token in text) for text in TEXTS]
    rows = datasets.Dataset.from_dict({"prompt": ["34"] * BATCH_SIZE, "chosen": answers, "rejected": answers[::-1]})
    args = DPOConfig(**arguments, **options, bf16=False, gradient_checkpointing=False)
    return DPOTrainer(make_model(), make_model(1), args, train_dataset=rows, processing_class=tokenizer())


def arguments_of(tmp_path):
    return {
        "output_dir": tmp_path / "out", "per_device_train_batch_size": BATCH_SIZE, "num_train_epochs": NUM_EPOCHS,
        "learning_rate": 1e-12, "max_grad_norm": 0, "train_sampling_strategy": "sequential", "use_cpu": True,
        "save_strategy": "no", "report_to": [], "disable_tqdm": True,
    }  # fmt: skip


@pytest.mark.parametrize("build", [plain, own_mean, sft, packed_sft, dpo])
def test_weighted_gradients_of_a_trainers_unequal_parts_add_up(run, tmp_path, capsys, build):
    alone = build(arguments_of(tmp_path) | {"num_train_epochs": 1})
    alone.add_callback(whole := Gradients())
    alone.train()
    trainer = build(arguments_of(tmp_path))
    trainer.add_callback(parts := Gradients())
    run = run(recipe_learners=1, num_fragments=1, wire_format="fp32")
    DiLoCoCallback(plugin(0), link=lambda: run.hub.connect(0)).attach(trainer)
    run.train(trainer)
    assert_parts_add_up(whole.values[0], parts.values)
    assert said(capsys) == ["divides the script's device batch of 8 examples."]


def encoder(*layers):
    torch.manual_seed(0)
    return nn.Sequential(nn.Embedding(64, 8), nn.Flatten(), *layers, nn.Linear(16, 3))


def pairs(batch):
    return batch["input_ids"][:, :2]


def language_modeling(model, batch):
    return model(**batch).loss


def masked_mean(model, batch):
    errors = model(batch["input_ids"], batch["attention_mask"]).logits.square().mean(-1)
    return (errors * batch["attention_mask"]).sum() / batch["attention_mask"].sum()


def squared_error(model, batch):
    return model(pairs(batch)).square().mean()


def weighted_classes(model, batch):
    return functional.cross_entropy(model(pairs(batch)), batch["input_ids"][:, 0] % 3, CLASS_WEIGHTS)


def contrastive(model, batch):
    first, second = model(pairs(batch)), model(pairs(batch).flip(1))
    return functional.cross_entropy(first @ second.T, torch.arange(len(first)))


def train_loop(accelerator, model, loss_of, num_epochs, **options):  # noqa: F811
    """Train without accumulation, and return the size and the gradient of each step."""
    loader = DataLoader([{"input_ids": text} for text in TEXTS], BATCH_SIZE, collate_fn=pad, **options)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 1e-12), loader)
    sizes, gradients = [], []
    for batch in itertools.chain.from_iterable([loader] * num_epochs):
        accelerator.backward(loss_of(model, batch))
        sizes.append(len(batch["labels"]))
        gradients.append(gradient_of(model))
        optimizer.step()
        optimizer.zero_grad()
    return sizes, gradients


@pytest.fixture
def learner(run, accelerator):  # noqa: F811
    """Return a factory for the accelerator of a loop in a run."""

    def make(**settings):
        own_run = run(recipe_learners=1, num_fragments=1, wire_format="fp32")
        return accelerator(own_run, length={"num_epochs": NUM_EPOCHS, **settings})

    return make


@pytest.mark.parametrize(
    ("build", "loss_of"),
    [(make_model, language_modeling), (make_model, masked_mean), (encoder, squared_error), (encoder, weighted_classes)],
)
def test_weighted_gradients_of_a_loops_unequal_parts_add_up(accelerator, learner, build, loss_of):  # noqa: F811
    _, (whole,) = train_loop(accelerator(), build(), loss_of, 1)
    sizes, parts = train_loop(learner(), build(), loss_of, NUM_EPOCHS)
    assert (sum(sizes), sizes[-6:]) == (NUM_EPOCHS * BATCH_SIZE, PARTS * 2)
    assert_parts_add_up(whole, parts)


@pytest.mark.parametrize(
    ("layers", "loss_of", "options", "reason"),
    [
        ((), contrastive, {}, "its loss compares the examples of a batch"),
        ((nn.BatchNorm1d(16),), squared_error, {}, "its model has batch norm"),
        ((), lambda model, batch: model(pairs(batch)).square().sum(), {}, "its loss is a sum instead of a mean"),
        ((), squared_error, {"drop_last": True}, "a script with drop_last may rely on the size of its batches"),
    ],
)
def test_loop_keeps_its_batch_and_says_why(learner, capsys, layers, loss_of, options, reason):
    sizes, _ = train_loop(learner(), model := encoder(*layers), loss_of, NUM_EPOCHS, **options)
    assert sizes == [BATCH_SIZE] * NUM_EPOCHS
    override = "To divide it anyway, set HF_DILOCO_DIVIDE_BATCH=on."
    assert said(capsys) == [f"keeps the script's device batch, because {reason}. {override}"]
    assert not any(module._forward_hooks for module in model.modules())


def test_known_trainer_with_drop_last_keeps_its_batch(run, tmp_path, capsys):
    trainer = plain(arguments_of(tmp_path) | {"dataloader_drop_last": True})
    run = run(recipe_learners=1, num_fragments=1)
    DiLoCoCallback(plugin(0), link=lambda: run.hub.connect(0)).attach(trainer)
    run.train(trainer)
    assert trainer.state.global_step == NUM_EPOCHS
    assert "because a script with drop_last" in said(capsys)[0]


@pytest.mark.parametrize(("dynamic", "last_sizes"), [(False, [BATCH_SIZE] * 3), (True, PARTS)])
def test_model_with_static_shapes_keeps_its_batch(learner, capsys, dynamic, last_sizes):
    model = torch.compile(make_model(), dynamic=dynamic, backend="eager")
    # The wrapper alone decides, so nothing has to be compiled.
    with torch.compiler.set_stance("force_eager"):
        sizes, _ = train_loop(learner(), model, language_modeling, NUM_EPOCHS)
    assert sizes[-3:] == last_sizes
    assert ("compiled for static shapes" in said(capsys)[0]) is not dynamic


@pytest.mark.parametrize(
    ("setting", "loss_of", "last_sizes"), [("on", contrastive, PARTS), ("off", squared_error, [8] * 3)]
)
def test_setting_overrides_the_measurement(learner, setting, loss_of, last_sizes):
    sizes, _ = train_loop(learner(divide_batch=setting), encoder(), loss_of, NUM_EPOCHS)
    assert sizes[-3:] == last_sizes


def test_unknown_setting_is_refused(monkeypatch):
    monkeypatch.setenv("HF_DILOCO_DIVIDE_BATCH", "yes")
    with pytest.raises(ConfigError, match="auto, on or off"):
        DiLoCoPlugin()


def test_trainers_are_known_by_their_type(tmp_path):
    assert known_loss(dpo(arguments_of(tmp_path))).divides
    assert not known_loss(dpo(arguments_of(tmp_path), loss_type=["sigmoid", "aot"])).divides
    assert known_loss(own_mean(arguments_of(tmp_path))) is None
    assert known_loss(make_trainer(tmp_path, model=encoder())) is None
    trainer = make_trainer(tmp_path)
    assert known_loss(trainer).divides
    trainer.compute_loss_func = lambda outputs, labels, num_items_in_batch: outputs.logits.mean()
    assert known_loss(trainer) is None
    trainer.__class__ = type("KTOTrainer", (Trainer,), {"__module__": "trl.trainer.kto_trainer"})
    assert not known_loss(trainer).divides
