"""Helpers for creating small Trainers and running them in-process with a real syncer."""

import threading
import time

import datasets
import torch
from support.children import DEADLINE_SECONDS
from support.in_process import InProcessHub
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    MixtralConfig,
    MixtralForCausalLM,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.data.partition.datasets import shard_dataset
from hf_diloco.errors import DiLoCoError
from hf_diloco.integrations.transformers import DiLoCoCallback
from hf_diloco.links.base import LinkDown
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.tape import read_tape
from hf_diloco.syncer.service import Syncer

NUM_SAMPLES, LENGTH = 40, 8


def make_model(seed=0):
    torch.manual_seed(seed)
    return LlamaForCausalLM(
        LlamaConfig(
            vocab_size=64, hidden_size=16, intermediate_size=32, num_hidden_layers=1, num_attention_heads=2,
            max_position_embeddings=32, pad_token_id=0, bos_token_id=1, eos_token_id=2,
        )
    )  # fmt: skip


def mixtral(seed):
    """Create a tiny Mixtral model.

    Its expert weights are renamed in checkpoints, so the Trainer does not restore them when it resumes.
    """
    torch.manual_seed(seed)
    return MixtralForCausalLM(
        MixtralConfig(
            vocab_size=64, hidden_size=16, intermediate_size=16, num_hidden_layers=1, num_attention_heads=2,
            num_key_value_heads=2, num_local_experts=2, max_position_embeddings=32,
        )
    )  # fmt: skip


def make_data(num_samples=NUM_SAMPLES, vocab_size=64):
    generator = torch.Generator().manual_seed(0)
    rows = []
    for _ in range(num_samples):
        size = int(torch.randint(3, LENGTH + 1, (), generator=generator))
        ids = torch.randint(3, vocab_size, (size,), generator=generator).tolist() + [0] * (LENGTH - size)
        rows.append({"input_ids": ids, "attention_mask": [int(x > 0) for x in ids], "labels": ids})
    return datasets.Dataset.from_list(rows)


def make_trainer(tmp_path, *callbacks, model=None, **arguments):
    defaults = {
        "output_dir": str(tmp_path / "out"), "max_steps": 6, "per_device_train_batch_size": 4, "use_cpu": True,
        "report_to": "none", "save_strategy": "no", "disable_tqdm": True, "logging_steps": 2, "learning_rate": 1e-3,
    }  # fmt: skip
    return Trainer(
        model=model or make_model(),
        args=TrainingArguments(**{**defaults, **arguments}),
        train_dataset=make_data(),
        eval_dataset=make_data(8),
        callbacks=list(callbacks),
    )


class Recorder(TrainerCallback):
    """Records learning rates, batches and stop flags, after the preceding callbacks have run."""

    def __init__(self):
        self.rates = []
        self.batches = []
        self.stops = []

    def on_train_begin(self, args, state, control, model=None, lr_scheduler=None, **kwargs):
        self.first_rate = lr_scheduler.get_last_lr()[0]
        model.register_forward_pre_hook(self.see, with_kwargs=True)

    def see(self, module, args, kwargs):
        if module.training:
            self.batches.append(kwargs["input_ids"].clone())

    def on_step_end(self, args, state, control, lr_scheduler=None, **kwargs):
        self.rates.append(lr_scheduler.get_last_lr()[0])
        self.stops.append(control.should_training_stop)


def callback(trainer):
    """Return the Trainer's DiLoCoCallback."""
    return next(one for one in trainer.callback_handler.callbacks if isinstance(one, DiLoCoCallback))


def adapter(trainer):
    return callback(trainer)._adapters[trainer]


def plugin(learner_id=2):
    return DiLoCoPlugin(syncer="localhost:29600", learner_id=learner_id, token="secret")


class Run:
    """A run whose syncer and Trainers execute in threads."""

    def __init__(self, tmp_path, go_back_to=None, may_extend=False, **settings):
        self.path, self.hub = tmp_path, InProcessHub()
        self.directory = RunDirectory(tmp_path / "run")
        recipe_learners = settings.get("expected_learners", 1)
        config = SyncerConfig(**{"num_fragments": 3, "sync_every": 3, "recipe_learners": recipe_learners, **settings})
        self.syncer = Syncer(config, self.hub, self.directory, go_back_to=go_back_to, may_extend=may_extend)
        self.thread = threading.Thread(target=self.syncer.run, name="syncer", daemon=True)
        self.errors, self.threads = [], []

    def trainer(self, learner_id, *callbacks, **arguments):
        callback = DiLoCoCallback(plugin(learner_id), link=lambda: self.hub.connect(learner_id))
        trainer = make_trainer(self.path, callback, *callbacks, **{"model": make_model(learner_id), **arguments})
        trainer.train_dataset = shard_dataset(trainer.train_dataset, num_shards=3, plugin=plugin(learner_id))
        return trainer

    def counting_trainer(self, learner_id, *callbacks, num_steps, **arguments):
        """Return a Trainer that counts the epochs of its own data, so that the run ends at a known global step."""
        settings = {"link": lambda: self.hub.connect(learner_id), "distribute_data": False}
        callback = DiLoCoCallback(plugin(learner_id), **settings)
        length = {"max_steps": -1, "num_train_epochs": num_steps / (NUM_SAMPLES / 4)}
        trainer = make_trainer(self.path, callback, *callbacks, model=make_model(learner_id), **arguments | length)
        trainer.train_dataset = shard_dataset(make_data(2 * NUM_SAMPLES), num_shards=2, plugin=plugin(learner_id))
        return trainer

    def num_merged_steps(self):
        """Return the steps of all learners that the model contains, averaged over its fragments."""
        updates = [one for line in self.lines("round") for one in line["participants"]]
        return sum(one["steps"] for one in updates) / self.lines("layout")[0]["num_fragments"]

    def train(self, *trainers, **options):
        def body(trainer):
            try:
                trainer.train(**options)
            except BaseException as error:
                self.errors.append(error)

        self.threads += [threading.Thread(target=body, args=(trainer,), daemon=True) for trainer in trainers]
        deadline = time.monotonic() + DEADLINE_SECONDS
        for thread in (self.thread, *self.threads):
            thread.start()
        for thread in (*self.threads, self.thread):
            thread.join(max(deadline - time.monotonic(), 0.0))
            assert not self.errors, self.errors
            assert not thread.is_alive(), thread

    def end(self):
        """Stop the syncer and make the learners fail, so that no thread outlives a failed test."""
        self.syncer.stop()
        with self.hub._changed:
            for link in self.hub._ends:
                error = DiLoCoError("the test is over")
                link._arrivals.put(LinkDown(link.learner_id, str(error), fatal=error))
        for thread in (*self.threads, self.thread):
            if thread.ident is not None:
                thread.join(30)

    def lines(self, kind):
        return [line for line in read_tape(self.directory.tape) if line["kind"] == kind]
