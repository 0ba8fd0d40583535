"""Builds TRL's real trainers around a language model that records what it trains."""

from typing import Any

import datasets
import torch
from tokenizers import Tokenizer, models
from torch import Tensor
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, Trainer
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

from recipes.training import Attempt, Model, make_dataset

# A row begins with the three digits of its index in this base. All later tokens are 1.
_VOCABULARY_SIZE = 24
_PLACE_VALUES = (24 * 24, 24, 1)
_WITHOUT_GPU = {"bf16": False, "gradient_checkpointing": False}


class TokenizedDPOTrainer(DPOTrainer):
    """Takes rows of token ids, because tokenizing them would take longer than the training."""

    def _prepare_dataset(self, dataset, *args, **kwargs):
        return dataset


def sft(attempt: Attempt, arguments: dict[str, Any]) -> Trainer:
    rows = [{"input_ids": prompt + answer, "labels": [-100] * 3 + answer} for prompt, answer in _texts(attempt)]
    args = SFTConfig(**arguments, **_WITHOUT_GPU, dataset_kwargs={"skip_prepare_dataset": True})
    return SFTTrainer(args=args, **_objects(attempt, rows, sequences_per_row=1))


def dpo(attempt: Attempt, arguments: dict[str, Any]) -> Trainer:
    # The chosen answer is always one token longer, so all pairs have the same gradient.
    rows = [
        {"prompt_ids": prompt, "chosen_ids": answer, "rejected_ids": answer[1:]} for prompt, answer in _texts(attempt)
    ]
    reference = _frozen_model()
    reference.model.norm.register_forward_hook(lambda module, args, hidden: torch.full_like(hidden, 4.0))
    args = DPOConfig(**arguments, **_WITHOUT_GPU)
    return TokenizedDPOTrainer(ref_model=reference, args=args, **_objects(attempt, rows, sequences_per_row=2))


def _texts(attempt: Attempt) -> list[tuple[list[int], list[int]]]:
    """Return a prompt that names each row, and an answer of that row's length."""
    texts = []
    for index, row in enumerate(make_dataset(attempt.recipe)):
        prompt = [index // value % _VOCABULARY_SIZE for value in _PLACE_VALUES]
        texts.append((prompt, [1] * len(row["input_ids"])))
    return texts


def _objects(attempt: Attempt, rows: list[dict[str, list[int]]], *, sequences_per_row: int) -> dict[str, Any]:
    """Return a trainer's arguments. Each hidden state is the loss of `Model`, so all labels have the same loss."""
    model = _frozen_model()
    recorder = model.recorder = Model(attempt)

    def embed(module: Any, args: tuple[Tensor], hidden: Tensor) -> Tensor:
        prompts = args[0][: len(hidden) // sequences_per_row, :3]
        indices = (prompts * torch.tensor(_PLACE_VALUES)).sum(dim=1, keepdim=True)
        return recorder(indices, None, None)["loss"].expand_as(hidden).contiguous()

    model.model.embed_tokens.register_forward_hook(embed)
    letters = Tokenizer(models.BPE({chr(ord("a") + index): index for index in range(_VOCABULARY_SIZE)}, []))
    return {
        "model": model,
        "train_dataset": datasets.Dataset.from_list(rows),
        "processing_class": PreTrainedTokenizerFast(tokenizer_object=letters, pad_token="a", eos_token="c"),
        "optimizers": (recorder.new_optimizer(), None),
    }


def _frozen_model() -> LlamaForCausalLM:
    """Return a model without layers, in which the embedding is the logit of token 0."""
    sizes = {"vocab_size": _VOCABULARY_SIZE, "hidden_size": 2, "num_hidden_layers": 0, "num_attention_heads": 1}
    model = LlamaForCausalLM(LlamaConfig(**sizes, pad_token_id=0, bos_token_id=None)).requires_grad_(False)
    model.model.norm = torch.nn.Identity()
    model.lm_head.weight.zero_()
    model.lm_head.weight[0, 0] = 1.0
    return model
