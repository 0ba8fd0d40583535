"""Collects the settings that decide what a model's weights mean, and how the model was loaded."""

import enum
import numbers
from collections.abc import Iterator, Mapping
from typing import Any

from torch import nn

from hf_diloco.protocol.traits import CHECKPOINT_TRAIT, WEIGHTS_TRAIT, Trait, TraitKind
from hf_diloco.storage.base_model.files import base_names, stored_digest

# Whole configurations cannot be compared, because each release adds fields, and some fields hold local paths.
_ADAPTER_FIELDS: dict[TraitKind, tuple[str, ...]] = {
    "adapter": (
        "peft_type", "r", "lora_alpha", "alpha", "alpha_pattern", "scaling", "use_rslora", "use_dora",
        "trainable_token_indices", "projection_prng_key", "random_loc_seed",
    ),
    "dropout": ("lora_dropout",),
}  # fmt: skip
_CONFIG_FIELDS = ("hidden_act", "num_attention_heads", "sliding_window")
_ROPE_FIELDS = ("rope_type", "rope_theta", "factor")


def model_traits(model: nn.Module) -> Iterator[Trait]:
    """Describe the adapters of an unwrapped model, and its outermost Transformers configuration."""
    yield from _adapter_traits(model)
    configs = (vars(module).get("config") for module in model.modules())
    config = next((one for one in configs if hasattr(one, "id2label")), None)
    if config is not None:
        yield from _label_traits(config)
        yield from _config_traits(config)


def reference_traits(references: Mapping[str, nn.Module]) -> Iterator[Trait]:
    """Identify the files of the untrained models that a loss depends on. Their paths and dtypes may differ."""
    for name, model in references.items():
        digests = sorted({stored_digest(origin) for origin in base_names(model)} - {""})
        if len(digests) == 1:
            yield Trait("configuration", f"the digest of the files of {name}", digests[0])


def _adapter_traits(model: nn.Module) -> Iterator[Trait]:
    configs: list[Any] = []
    for module in model.modules():
        if isinstance(by_adapter := vars(module).get("peft_config"), Mapping):
            configs += by_adapter.values()
    for kind, fields in _ADAPTER_FIELDS.items():
        for field in fields:
            # Wrappers repeat a configuration, and the parts of a model may each have their own.
            values = dict.fromkeys(_text(getattr(config, field)) for config in configs if hasattr(config, field))
            if values:
                yield Trait(kind, f"the adapter's {field}", " and ".join(values))


def _label_traits(config: Any) -> list[Trait]:
    """Describe the labels that the script has named in either mapping. Default names say nothing about them."""
    inverted = [(number, label) for label, number in (getattr(config, "label2id", None) or {}).items()]
    for labels in ((config.id2label or {}).items(), inverted):
        named = {str(number): str(label) for number, label in labels if label != f"LABEL_{number}"}
        if named:
            return [Trait("labels", f"label {number}", ascii(label)) for number, label in named.items()]
    return []


def _config_traits(config: Any) -> Iterator[Trait]:
    settings = vars(config)
    for source, fields in ((settings, _CONFIG_FIELDS), (settings.get("rope_parameters") or {}, _ROPE_FIELDS)):
        for field in fields:
            if field in source:
                yield Trait("configuration", f"the model's {field}", _text(source[field]))
    yield Trait("loading", "the quantization", _quantization(settings.get("quantization_config")))
    if dtype := settings.get("dtype"):
        yield Trait("loading", "the dtype", str(dtype).removeprefix("torch."))
    if checkpoint := settings.get("_name_or_path"):
        yield Trait("loading", CHECKPOINT_TRAIT, ascii(str(checkpoint)))
    if digest := stored_digest(str(checkpoint)) if checkpoint else "none":
        yield Trait("loading", WEIGHTS_TRAIT, digest)
    if backend := getattr(config, "_attn_implementation", None):
        yield Trait("attention", "the attention backend", str(backend))


def _quantization(config: Any) -> str:
    if config is None:
        return "none"
    settings = config if isinstance(config, Mapping) else config.to_dict()
    method = _text(settings.get("quant_method"))
    if settings.get("load_in_4bit"):
        return f"{method} {settings.get('bnb_4bit_quant_type')}"
    return f"{method} int8" if settings.get("load_in_8bit") else method


def _text(value: object) -> str:
    """Write a setting in the same way whether it comes from a script, a command line or a saved configuration."""
    if isinstance(value, enum.Enum):
        return str(value.value)
    if isinstance(value, numbers.Real) and not isinstance(value, bool):
        return f"{float(value):.12g}"
    if isinstance(value, Mapping):
        return ", ".join(sorted(f"{key}: {_text(item)}" for key, item in value.items())) or "None"
    if isinstance(value, list | tuple | range):
        return f"[{', '.join(map(_text, value))}]"
    return str(value)
