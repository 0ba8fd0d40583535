"""The model types that `make test-all` trains. `make test-extra SUITE=architectures` trains all of them."""

import pytest

from architectures.round_trip import check_round_trip
from architectures.tiny_models import tiny_job

pytestmark = [
    pytest.mark.long,
    pytest.mark.filterwarnings("ignore::DeprecationWarning:torch.jit"),
]

STRUCTURES = {
    "gpt2": "tied embeddings and transposed weights",
    "albert": "layers that share their weights",
    "modernbert": "an encoder",
    "t5": "an embedding with four names",
    "marian": "frozen positions that are not saved",
    "mixtral": "experts that are fused in memory only",
    "gpt_oss": "experts with biases, and attention sinks",
    "deepseek_v3": "latent attention, and a router bias in a buffer",
    "afmoe": "a router bias in a frozen parameter",
    "switch_transformers": "experts that get no gradient",
    "mamba": "state space layers",
    "nemotron_h": "an infinite setting, and other names in checkpoints",
    "qwen3_next": "linear attention",
    "rwkv": "weights that evaluation rescales",
    "llava": "an unused vision tower",
    "gemma3": "nested configurations with tied weights",
    "vit": "images",
    "resnet": "batch norm statistics",
    "whisper": "spectrograms",
    "wav2vec2": "weight normalization, and layers that are dropped",
}


@pytest.mark.parametrize("model_type", STRUCTURES)
def test_model_trains_on_two_learners_and_reloads_with_equal_outputs(tmp_path, model_type):
    check_round_trip(tiny_job(model_type), tmp_path)
