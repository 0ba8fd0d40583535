"""Several models that a run trains as one."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn


class ModelGroup(nn.ModuleDict):
    """Holds models that one optimizer trains. Each is exported to a directory named after it."""

    def forward(self, *args: Any, **kwargs: Any) -> None:
        """Do nothing. The group is called only so that its forward hooks see the models' inputs."""

    def relay_inputs(self) -> list[Any]:
        """Call the group with the inputs of its models, so that their tokens are counted. Returns the hooks."""
        hook = torch.compiler.disable(self._relay)  # type: ignore[no-untyped-call]
        return [model.register_forward_pre_hook(hook, with_kwargs=True) for model in self.values()]

    def _relay(self, model: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        self(*args, **kwargs)
