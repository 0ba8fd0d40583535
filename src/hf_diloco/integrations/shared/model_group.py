"""A container for training several models in one run."""

from typing import Any

from torch import nn

from hf_diloco.core.module_hooks import uncopied


class ModelGroup(nn.ModuleDict):
    """A container for models that share an optimizer. Each model is exported to its own subdirectory."""

    def forward(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing. This method exists so that forward hooks on the group receive the inputs of its models."""

    def relay_inputs(self) -> list[Any]:
        """Register hooks that pass the inputs of each model to the group for token counting, and return the handles."""
        return [uncopied(model.register_forward_pre_hook(self._relay, with_kwargs=True)) for model in self.values()]

    def _relay(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self(*args, **kwargs)
