"""Lists the parameters and buffers of a model, without naming all of its modules again while they are the same."""

import operator
from collections.abc import Callable
from typing import NamedTuple

from torch import Tensor, nn


class Buffer(NamedTuple):
    """A persistent buffer, and the module that it belongs to."""

    name: str
    tensor: Tensor
    module: nn.Module


class ModuleWalk:
    """Finds the tensors that a model has now. A script may replace a tensor or a module at any step.

    Args:
        model: The unwrapped model.
        canonical: Returns the name under which the run knows a tensor.
    """

    def __init__(self, model: nn.Module, canonical: Callable[[str], str]) -> None:
        self._model = model
        self._canonical = canonical
        self._walk()

    def tensors(self) -> tuple[dict[str, nn.Parameter], list[Buffer]]:
        """Return the parameters by name, and the persistent buffers. A shared tensor is listed once."""
        children = self._current_children()
        if len(children) != len(self._children) or any(map(operator.is_not, children, self._children, strict=True)):
            self._walk()
        buffers: dict[int, Buffer] = {}
        for prefix, module in self._modules:
            for name, buffer in module._buffers.items():
                if buffer is not None and name not in module._non_persistent_buffers_set:
                    full_name = self._canonical(f"{prefix}.{name}" if prefix else name)
                    buffers.setdefault(id(buffer), Buffer(full_name, buffer, module))
        return self._parameters, list(buffers.values())

    def _walk(self) -> None:
        self._modules = list(self._model.named_modules())
        self._parameters = {self._canonical(name): one for name, one in self._model.named_parameters()}
        self._children = self._current_children()

    def _current_children(self) -> list[object]:
        children: list[object] = []
        for _, module in self._modules:
            children.extend(module._modules.values())
            children.extend(module._parameters.values())
        return children
