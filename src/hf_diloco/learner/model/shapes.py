"""Compute the shapes of trainable parameters without loading or allocating the model."""

import contextlib
import json
import re
from pathlib import Path
from typing import Any

import torch
import transformers

from hf_diloco.errors import ConfigError
from hf_diloco.limits import MAX_LAYERS, check_limit, check_limits, check_size

_NUMBER = re.compile(r"(\d+(?:\.\d*)?(?:e\d+)?)([kmbt]?)", re.IGNORECASE)
_UNITS = {"": 1, "k": 10**3, "m": 10**6, "b": 10**9, "t": 10**12}


def trained_shapes(model: str, lora_rank: int | None = None) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the trainable tensors by name. Tied tensors are only listed once.

    Args:
        model: A path to a ``config.json`` or its directory, a Hub model ID, or a parameter count such as ``"7B"``.
        lora_rank: If set, return the shapes of LoRA adapters of this rank on all linear layers instead.

    Raises:
        ConfigError: The model does not exist, or a parameter count was combined with ``lora_rank``.
    """
    if (number := _NUMBER.fullmatch(model)) and not Path(model).exists():
        if lora_rank is not None:
            raise ConfigError(f"Adapter size depends on the layers. Pass a config.json instead of {model}.")
        count = float(number[1]) * _UNITS[number[2].lower()]
        check_limits({"num_parameters": count})
        if (num_parameters := round(count)) < 1:
            raise ConfigError(f"{model} is not a valid parameter count. Use a value such as 135M or 7B.")
        return {"all": (num_parameters,)}
    with torch.device("meta"):
        try:
            built = _build(model)
            if lora_rank is not None:
                built = _with_adapters(built, lora_rank)
        except ConfigError:
            raise
        except Exception as error:  # model code fails in many ways on an inconsistent configuration
            reason = str(error).strip().partition("\n")[0].rstrip(".")
            raise ConfigError(
                f"Cannot build the model {model!r}: {reason}. Fix its config.json, or pass a parameter count (7B)."
            ) from error
    check_limits({"num_parameters": sum(tensor.numel() for tensor in built.parameters())})
    return {name: tuple(tensor.shape) for name, tensor in built.named_parameters() if tensor.requires_grad}


def _build(model: str) -> Any:
    if not Path(model).exists() and (model.startswith((".", "/", "~")) or model.endswith(".json")):
        raise ConfigError(f"{model} does not exist. Pass a directory with a config.json, or a parameter count (7B).")
    if (file := Path(model, "config.json") if Path(model).is_dir() else Path(model)).is_file():
        _check_config_file(file)
    try:
        config = transformers.AutoConfig.from_pretrained(model)
    except Exception as error:  # the validators of a configuration raise many types
        if _needs_own_code(model):
            raise ConfigError(
                f"{model!r} cannot be built without running its own code. Pass its parameter count (7B) instead."
            ) from error
        reason = " ".join(str(error).split("\n\n")[0].split())
        raise ConfigError(
            f"{model!r} is neither a parameter count (135M, 7B) nor a model with a readable config.json: {reason}"
        ) from error
    for name in config.architectures or ():
        if kind := getattr(transformers, name, None):
            return kind(config)
    return _auto_class(config).from_config(config)


def _check_config_file(file: Path) -> None:
    """Raise `ConfigError` if Transformers would run out of time or memory on a model's configuration."""

    def check_layers(values: dict[str, Any]) -> dict[str, Any]:
        for key, value in values.items():
            if key.endswith(("layer", "layers")) and isinstance(value, int):
                check_limit(f"{key} in {file}", value, MAX_LAYERS)
        return values

    check_size(file)
    with contextlib.suppress(OSError, UnicodeError, json.JSONDecodeError):  # Transformers reports these
        json.loads(file.read_bytes(), object_hook=check_layers)


def _needs_own_code(model: str) -> bool:
    try:
        values, _ = transformers.PreTrainedConfig.get_config_dict(model, local_files_only=True)
        return "auto_map" in values and values.get("model_type") not in transformers.CONFIG_MAPPING
    except OSError, TypeError, ValueError:
        return False


def _auto_class(config: Any) -> Any:
    """Choose the class for a configuration that names none, such as one that was saved before pre-training."""
    kind = type(config)
    # The first three kinds often have a causal class too, but that is only their decoder.
    if kind in transformers.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING:
        return transformers.AutoModelForImageTextToText
    if config.is_encoder_decoder and kind in transformers.MODEL_FOR_SPEECH_SEQ_2_SEQ_MAPPING:
        return transformers.AutoModelForSpeechSeq2Seq
    if config.is_encoder_decoder and kind in transformers.MODEL_FOR_SEQ_TO_SEQ_CAUSAL_LM_MAPPING:
        return transformers.AutoModelForSeq2SeqLM
    if kind in transformers.MODEL_FOR_CAUSAL_LM_MAPPING or "AutoModelForCausalLM" in getattr(config, "auto_map", ()):
        return transformers.AutoModelForCausalLM
    if kind in transformers.MODEL_FOR_MASKED_LM_MAPPING:
        return transformers.AutoModelForMaskedLM
    return transformers.AutoModel


def _with_adapters(model: Any, rank: int) -> Any:
    try:
        import peft
    except ImportError as error:
        raise ConfigError("Adapters require PEFT: pip install peft") from error
    return peft.inject_adapter_in_model(peft.LoraConfig(r=rank, target_modules="all-linear"), model)
