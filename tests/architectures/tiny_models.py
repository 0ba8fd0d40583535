"""Builds a tiny model and its examples for each model type, without hf-diloco."""

import copy
from typing import Any, NamedTuple

import torch
import transformers as hf
from torch import Tensor
from transformers.models.auto import modeling_auto

from architectures.tiny_configs import tiny_config

# A model type with several tasks gets the last one.
TASKS = (
    "CAUSAL_LM",
    "IMAGE_TEXT_TO_TEXT",
    "SEQ_TO_SEQ_CAUSAL_LM",
    "MASKED_LM",
    "IMAGE_CLASSIFICATION",
    "SPEECH_SEQ_2_SEQ",
    "CTC",
)
BATCH_SIZE = 2
_NUM_ROWS = 32
_MAX_PARAMETERS = 5_000_000


class Architecture(NamedTuple):
    task: str
    class_name: str


ARCHITECTURES = {
    model_type: Architecture(task, names if isinstance(names, str) else names[0])
    for task in TASKS
    for model_type, names in getattr(modeling_auto, f"MODEL_FOR_{task}_MAPPING_NAMES").items()
}


class TinyJob(NamedTuple):
    """Two models with different weights, and their examples."""

    models: list[hf.PreTrainedModel]
    rows: list[dict[str, Tensor]]

    @property
    def batch(self) -> dict[str, Tensor]:
        return hf.default_data_collator(self.rows[:BATCH_SIZE])


def tiny_job(model_type: str) -> TinyJob:
    """Build the job of a model type. This raises any kind of error if the generic sizes or inputs do not suit it."""
    hf.set_seed(0)
    task, class_name = ARCHITECTURES[model_type]
    model_class = getattr(hf, class_name)
    config = tiny_config(model_class.config_class)
    with torch.device("meta"):
        num_parameters = model_class(copy.deepcopy(config)).num_parameters()
    if num_parameters > _MAX_PARAMETERS:
        raise ValueError(f"it still has {num_parameters:,} parameters")
    model = model_class(copy.deepcopy(config))
    job = TinyJob([model], [_row(task, model) for _ in range(_NUM_ROWS)])
    model(**job.batch).loss.backward()
    if not all(one.grad.isfinite().all() for one in model.parameters() if one.grad is not None):
        raise ValueError("its gradients are not finite")
    model.zero_grad()
    job.models.append(model_class(config))
    return job


def _row(task: str, model: Any) -> dict[str, Tensor]:
    tokens = torch.randint(5, 30, (8,))
    if task == "IMAGE_CLASSIFICATION":
        return {"pixel_values": torch.randn(3, 32, 32), "labels": tokens[0] % 2}
    if model.main_input_name == "input_values":
        return {"input_values": torch.randn(4000), "labels": tokens[:3]}
    if model.main_input_name == "input_features":
        features = torch.randn(model.config.num_mel_bins, 2 * model.config.max_source_positions)
        return {"input_features": features, "labels": tokens}
    return {"input_ids": tokens, "labels": tokens, "attention_mask": torch.ones_like(tokens)}
