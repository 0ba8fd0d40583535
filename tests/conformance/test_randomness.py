"""Tests that random values differ or match across learners in the same way as across DDP ranks."""

import itertools
import random

import numpy as np
import pytest
import torch
from observed_script import digest, make_data, make_model, make_trainer
from peft import LoraConfig, get_peft_model
from transformers import LlamaForCausalLM, LlamaForSequenceClassification, Trainer, TrainerCallback, set_seed
from transformers import default_data_collator as collate
from two_ways import intended, under_ddp, under_learners

pytestmark = [pytest.mark.conformance, pytest.mark.distributed]

SETTINGS = {"min_quorum": 2}


def draw():
    return [random.random(), np.random.rand(), torch.rand(()).item()]


def draws(worker):
    """Train and record the random numbers drawn in the training process and in the DataLoader workers.

    The script sets a per-rank seed before and during training, as TRL's GRPO does. Trainer seeds the workers.
    """
    record = {"steps": [], "workers": []}

    class Draws(TrainerCallback):
        steps = itertools.count()

        def on_pre_optimizer_step(self, args, state, control, **kwargs):
            if next(self.steps) == 2:
                set_seed(100 + args.process_index)
            else:
                record["steps"] += draw()

    def take_noise(model, args, kwargs):
        record["workers"] += kwargs.pop("noise").tolist()
        return args, kwargs

    workers = {"dataloader_num_workers": 1, "dataloader_multiprocessing_context": "fork"}  # for the local collator
    trainer = make_trainer(worker, Draws(), max_steps=12, **workers)
    trainer.data_collator = lambda rows: {**collate(rows), "noise": torch.tensor(draw(), dtype=torch.float64)}
    trainer.model.register_forward_pre_hook(take_noise, with_kwargs=True)
    set_seed(trainer.args.process_index)
    worker.attach(trainer)
    trainer.train()
    return record


def test_random_draws_differ_across_learners(tmp_path):
    ranks = under_ddp(tmp_path, draws)
    learners = under_learners(tmp_path, draws, processes=True, settings=SETTINGS)
    intended("Random draws")
    for first, second in (ranks, learners):
        for source in ("steps", "workers"):
            assert len(first[source]) > 9
            assert not set(first[source]) & set(second[source]), source
    assert learners[0]["steps"][:9] == ranks[0]["steps"][:9], "learner 0 keeps the draws of rank 0"


def frozen_digest(model):
    tensors = model.state_dict(keep_vars=True).values()
    return digest(torch.nn.ParameterList(tensor for tensor in tensors if not tensor.requires_grad))


def unseeded(worker, *, kind, base):
    """Create a model whose frozen weights are randomly initialized with a different seed in each process."""
    torch.manual_seed(worker.index)
    data = make_data(48)
    if kind == "classifier":
        model = LlamaForSequenceClassification.from_pretrained(base, num_labels=2, pad_token_id=95)
        model = get_peft_model(model, LoraConfig(task_type="SEQ_CLS"))
        data = [{**row, "labels": row["labels"][0] % 2} for row in data]
    elif kind == "frozen layer":
        model = LlamaForCausalLM(make_model().config)
        model.model.layers.requires_grad_(False)
        torch.manual_seed(worker.index)
        model.model.layers[0].mlp.up_proj.reset_parameters()
        model.register_buffer("features", torch.randn(4))
    else:
        model = LlamaForCausalLM.from_pretrained(base)
        model.resize_token_embeddings(97, mean_resizing=False)
        trained = ["embed_tokens", "lm_head"] if kind == "trained token" else None
        model = get_peft_model(model, LoraConfig(task_type="CAUSAL_LM", modules_to_save=trained))
    before = frozen_digest(model)
    trainer = Trainer(model, make_trainer(worker, max_steps=4).args, train_dataset=data)
    worker.attach(trainer)
    trainer.train()
    return {"before": before, "after": frozen_digest(model), "model": digest(model)}


@pytest.mark.filterwarnings("ignore:`is_gradient_checkpointing` is deprecated:FutureWarning")  # PEFT's
@pytest.mark.filterwarnings("ignore:Setting `save_embedding_layers` to `True`")
@pytest.mark.parametrize(
    "kind",
    [
        "classifier",
        *(pytest.param(kind, marks=pytest.mark.long) for kind in ("new token", "trained token", "frozen layer")),
    ],
)
def test_random_frozen_weights_match_across_learners(tmp_path, kind):
    make_model().save_pretrained(tmp_path / "base")
    options = {"kind": kind, "base": str(tmp_path / "base")}
    ranks = under_ddp(tmp_path, unseeded, **options)
    learners = under_learners(tmp_path, unseeded, settings=SETTINGS, **options)
    for first, second in (ranks, learners):
        assert first["before"] != second["before"]
        assert first["after"] == second["after"] in (first["before"], second["before"])
        assert first["model"] == second["model"]
