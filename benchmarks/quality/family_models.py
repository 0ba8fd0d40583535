"""Models for families.py and larger_model.py. Transformers runs them, since the C code only has tiny Llamas."""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from functools import cache
from typing import Any

import torch
from quality_tasks import SEQUENCE_LENGTH, Examples, Learner, Task, dataset
from torch import Tensor
from transformers import AutoConfig, AutoModelForCausalLM

_SHARED = {
    "hidden_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
    "max_position_embeddings": SEQUENCE_LENGTH,
    "bos_token_id": 1,
    "eos_token_id": 1,
    "use_cache": False,
}
FAMILIES: dict[str, dict[str, Any]] = {
    "Llama": {"model_type": "llama", "intermediate_size": 128, "num_key_value_heads": 2},
    "Qwen3": {"model_type": "qwen3", "intermediate_size": 128, "num_key_value_heads": 2, "head_dim": 24},
    "GPT-2": {"model_type": "gpt2"},
    "GPT-NeoX": {"model_type": "gpt_neox", "intermediate_size": 192},
    "BERT decoder": {"model_type": "bert", "intermediate_size": 192, "is_decoder": True},
    "OPT": {"model_type": "opt", "ffn_dim": 192, "word_embed_proj_dim": 48},
    "Tiny OPT": {
        "model_type": "opt",
        "ffn_dim": 64,
        "word_embed_proj_dim": 32,
        "hidden_size": 32,
        "num_hidden_layers": 1,
    },
}
LARGER_LLAMA, LARGER_NEOX = "Larger Llama", "Larger GPT-NeoX"
LONG_CONTEXT = 128
_ARCHITECTURES = FAMILIES | {
    LARGER_LLAMA: {
        "model_type": "llama",
        "hidden_size": 256,
        "intermediate_size": 640,
        "num_hidden_layers": 4,
        "num_attention_heads": 4,
        "max_position_embeddings": LONG_CONTEXT,
    },
    LARGER_NEOX: {
        "model_type": "gpt_neox",
        "hidden_size": 128,
        "intermediate_size": 512,
        "num_hidden_layers": 3,
        "max_position_embeddings": LONG_CONTEXT,
    },
}
_NUM_LONG_HELD_OUT = 512
_EVALUATION_BATCH_SIZE = 16  # It divides the size of every held-out set.
_NUM_SUCCESSORS = 8
_NUM_CHAINS, _NUM_HELD_OUT_CHAINS = 30_000, 2000


@cache
def chains(vocab_size: int) -> list[Examples]:
    """Return training and held-out examples of a Markov chain, in which each token has one of a few successors."""
    generator = torch.Generator().manual_seed(0)
    successors = torch.randint(vocab_size, (vocab_size, _NUM_SUCCESSORS), generator=generator)
    tokens = torch.randint(vocab_size, (_NUM_CHAINS, SEQUENCE_LENGTH + 1), generator=generator)
    for at in range(SEQUENCE_LENGTH):
        choices = torch.randint(_NUM_SUCCESSORS, (_NUM_CHAINS,), generator=generator)
        tokens[:, at + 1] = successors[tokens[:, at], choices]
    return [(rows[:, :-1], rows[:, 1:]) for rows in (tokens[_NUM_HELD_OUT_CHAINS:], tokens[:_NUM_HELD_OUT_CHAINS])]


@cache
def long_sequences(task: Task) -> list[Examples]:
    """Return the training and held-out examples of a BPE task, with consecutive ones joined to ``LONG_CONTEXT``."""

    def joined(sequences: Tensor) -> Tensor:
        return sequences.flatten().unfold(0, LONG_CONTEXT, LONG_CONTEXT)

    training, held_out = dataset(task)
    return [tuple(map(joined, training)), tuple(joined(part)[:_NUM_LONG_HELD_OUT] for part in held_out)]


class FamilyLearner(Learner):
    """Trains a model of another family in place of the task's Llama, also without dropout."""

    def __init__(
        self,
        task: Task,
        data: Iterator[Examples],
        held_out: Examples,
        *,
        family: str,
        seed: int,
        lr: float,
        warmup_share: float,
    ) -> None:
        super().__init__(task, data, seed=seed, lr=lr)
        self._held_out = held_out
        torch.manual_seed(seed)
        config = AutoConfig.for_model(vocab_size=task.vocab_size, **_SHARED | _ARCHITECTURES[family])
        self.model = AutoModelForCausalLM.from_config(config).eval()
        self.weights = dict(self.model.named_parameters())
        self._optimizers = [torch.optim.AdamW(self.weights.values(), fused=True)]
        self._warmup_steps = max(warmup_share * task.num_steps, 1)

    def begin_step(self, global_step: int) -> None:
        total = self._task.num_steps
        factor = min(1.0, (global_step + 1) / self._warmup_steps, (total - global_step) / (total - self._warmup_steps))
        self._lr = self._peak_lr * factor * self.schedule.rate_factor

    def backward(self, inputs: Tensor, targets: Tensor) -> None:
        self._optimizers[0].zero_grad()
        self._loss(inputs, targets).backward()

    @torch.no_grad()
    def held_out_loss(self) -> float:
        inputs, targets = (part.split(_EVALUATION_BATCH_SIZE) for part in self._held_out)
        return statistics.fmean(map(self._loss, inputs, targets))

    @torch.no_grad()
    def token_losses(self) -> Tensor:
        """Return the held-out loss of each token, in the shape (sequences, tokens)."""
        losses = []
        for inputs, targets in zip(*(part.split(_EVALUATION_BATCH_SIZE) for part in self._held_out), strict=True):
            logits = self.model(inputs).logits.flatten(0, 1)
            losses.append(torch.nn.functional.cross_entropy(logits, targets.flatten(), reduction="none"))
        return torch.cat(losses).view_as(self._held_out[1])

    def _loss(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return torch.nn.functional.cross_entropy(self.model(inputs).logits.flatten(0, 1), targets.flatten())
