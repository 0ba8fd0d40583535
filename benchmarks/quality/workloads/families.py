"""Models of other families and sizes. Transformers runs them, since the C code only has tiny Llamas."""

import statistics
from collections.abc import Iterator
from typing import Any

import torch
from torch import Tensor, nn
from transformers import AutoConfig, AutoModelForCausalLM

from workloads.data import LONG_CONTEXT, Examples
from workloads.learner import TorchLearner
from workloads.tasks import Task
from workloads.text import SEQUENCE_LENGTH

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
LONG_CONTEXT_FAMILIES: dict[str, dict[str, Any]] = {
    "Larger Llama": {
        "model_type": "llama",
        "hidden_size": 256,
        "intermediate_size": 640,
        "num_hidden_layers": 4,
        "num_attention_heads": 4,
        "max_position_embeddings": LONG_CONTEXT,
    },
    "Larger GPT-NeoX": {
        "model_type": "gpt_neox",
        "hidden_size": 128,
        "intermediate_size": 512,
        "num_hidden_layers": 3,
        "max_position_embeddings": LONG_CONTEXT,
    },
}
_EVALUATION_BATCH_SIZE = 16  # It divides the size of every held-out set.


class FamilyLearner(TorchLearner):
    """Trains a model of another family in place of the task's Llama."""

    def __init__(
        self, task: Task, data: Iterator[Examples], held_out: Examples, *, family: str, seed: int, lr: float
    ) -> None:
        self._settings = _SHARED | (FAMILIES | LONG_CONTEXT_FAMILIES)[family]
        self._held_out = held_out
        super().__init__(task, data, seed=seed, lr=lr)

    def create_model(self) -> nn.Module:
        return AutoModelForCausalLM.from_config(
            AutoConfig.for_model(vocab_size=self._task.vocab_size, **self._settings)
        )

    def batch_loss(self, inputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(self.model(inputs).logits.flatten(0, 1), targets.flatten())

    @torch.no_grad()
    def held_out_loss(self) -> float:
        inputs, targets = (part.split(_EVALUATION_BATCH_SIZE) for part in self._held_out)
        return statistics.fmean(map(self.batch_loss, inputs, targets, strict=True))
