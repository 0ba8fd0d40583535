"""Finds the frozen weights that the initialization of a LoRA adapter has recomputed."""

from typing import Any

_INITIALIZATIONS = ("pissa", "olora", "corda", "astra", "loftq", "lora_ga")  # prefixes of `init_lora_weights`


def changes_base(config: Any) -> bool:
    """Return whether the initialization in a PEFT configuration subtracts the adapter from the base weights."""
    return str(getattr(config, "init_lora_weights", "")).lower().startswith(_INITIALIZATIONS)


def residual_names(model: Any) -> list[str]:
    """Return the names of a PEFT model's base weights from which the initial adapter was subtracted.

    They depend on the machine's rounding and on its random numbers, and fit only the adapter that was computed with
    them. All learners therefore take them from the first one, like the ranks of DDP. Quantized weights cannot be
    replaced without their scales, and are left out.
    """
    if not any(map(changes_base, getattr(model, "peft_config", {}).values())):
        return []
    weights = {name: one for name, one in model.named_parameters() if name.endswith(".base_layer.weight")}
    return [name for name, one in weights.items() if one.is_floating_point() and not hasattr(one, "quant_state")]
