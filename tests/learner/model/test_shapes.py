"""Tests for the shapes that `hf-diloco plan` derives from a configuration."""

import json

import pytest
import torch
import transformers as hf
from architectures.tiny_configs import tiny_config

from hf_diloco.errors import ConfigError
from hf_diloco.learner.model.shapes import trained_shapes

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(
    "class_name",
    [
        "LlamaForCausalLM",
        "ModernBertForMaskedLM",
        "BartForConditionalGeneration",
        "WhisperForConditionalGeneration",
        "LlavaForConditionalGeneration",
        "ViTModel",
    ],
)
def test_configuration_without_architectures_gives_the_whole_model(tmp_path, class_name):
    model_class = getattr(hf, class_name)
    config = tiny_config(model_class.config_class)
    config.save_pretrained(tmp_path)
    assert not config.architectures
    with torch.device("meta"):
        model = model_class(config)
    expected = {name: tensor.shape for name, tensor in model.named_parameters() if tensor.requires_grad}
    assert trained_shapes(str(tmp_path)) == expected


@pytest.mark.parametrize(
    ("extra", "said"),
    [({"auto_map": {"AutoConfig": "own.OwnConfig"}}, "its own code. Pass its parameter count"), ({}, "is neither")],
)
def test_unknown_model_type_is_refused_with_a_remedy(tmp_path, monkeypatch, extra, said):
    # Transformers would otherwise ask on the terminal whether to run the code.
    monkeypatch.setattr("transformers.dynamic_module_utils.TIME_OUT_REMOTE_CODE", 0)
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "own", **extra}))
    with pytest.raises(ConfigError, match=said):
        trained_shapes(str(tmp_path))
