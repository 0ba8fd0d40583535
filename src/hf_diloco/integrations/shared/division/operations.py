"""Shows an observer the PyTorch functions with which a script computes its loss from the outputs of its model."""

import threading
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils.hooks import RemovableHandle
from torch.utils.module_tracker import ModuleTracker

from hf_diloco.core.module_hooks import uncopied
from hf_diloco.integrations.shared.overrides import Hooks

type Function = Callable[..., Any]
type Observer = Callable[[Function, Sequence[Any], dict[str, Any]], Any]

_DIVISIONS = ("div", "div_", "divide", "divide_", "true_divide", "true_divide_", "__truediv__", "__itruediv__")


def name_of(function: Function) -> str:
    """Return the name of a function of PyTorch, which the method of a tensor shares."""
    return getattr(function, "__name__", "")


def is_division(function: Function, args: Sequence[Any]) -> bool:
    """Return whether a call divides its first argument by the second."""
    return name_of(function) in _DIVISIONS and len(args) == 2


def tensors_in(values: Any) -> Iterator[Tensor]:
    """Yield the tensors among the arguments or the results of a function."""
    if isinstance(values, Tensor):
        yield values
    elif isinstance(values, list | tuple):
        for value in values:
            yield from tensors_in(value)


def is_layer(module: nn.Module) -> bool:
    """Return whether a module has parameters and no modules of its own. Others may already compute a loss."""
    return next(module.children(), None) is None and next(module.parameters(), None) is not None


class OperationWatch(TorchFunctionMode):
    """Passes each call to an observer, from the output of a layer until the backward pass or the model's next call.

    Each call costs some microseconds, so :meth:`narrow` leaves out the layers before the last. Compiled code is not
    watched, and neither are evaluation and the recomputation of a checkpoint.

    Args:
        model: The trained model.
        compiled: The wrappers of ``torch.compile`` around the model or its parts.
        observer: Receives a function and its arguments, calls it, and returns the result.
    """

    def __init__(self, model: nn.Module, compiled: Sequence[nn.Module], observer: Observer) -> None:
        super().__init__()
        self._observer = observer
        self._thread = threading.get_ident()
        self._tracker = ModuleTracker()
        self._is_started = False
        self._latest: nn.Module | None = None
        self._have_run: set[nn.Module] = set()
        self._kept: set[nn.Module] = set()
        self._hooks = Hooks()
        self._starters: dict[nn.Module, RemovableHandle] = {}
        for module in (*filter(is_layer, model.modules()), *compiled):
            self._starters[module] = uncopied(module.register_forward_hook(self._after_layer))
            self._hooks.callback(self._starters[module].remove)
        for module in (model, *compiled):
            self._hooks.callback(uncopied(module.register_forward_pre_hook(self._before_model)).remove)

    def __torch_function__(self, func: Function, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if torch.compiler.is_compiling():
            return func(*args, **(kwargs or {}))
        return self._observer(func, args, kwargs or {})

    def is_in_forward_pass(self) -> bool:
        """Return whether the caller is the training thread, outside of compiled code and of the backward pass."""
        if torch.compiler.is_compiling():
            return False
        return threading.get_ident() == self._thread and not self._tracker.is_bw

    def stop(self) -> None:
        """Stop watching until a layer runs again. Idempotent."""
        if self._is_started and self.is_in_forward_pass():
            self._is_started = False
            self.__exit__(None, None, None)  # type: ignore[no-untyped-call]
            self.keep_latest_layer()

    def keep_latest_layer(self) -> None:
        """Record that a loss follows the layer that has run last."""
        if self._latest is not None:
            self._kept.add(self._latest)

    def narrow(self) -> None:
        """Remove the hooks of the layers that have only been followed by other layers."""
        for module in self._have_run - self._kept:
            self._starters[module].remove()
        self._have_run.clear()

    def close(self) -> None:
        """Stop watching, and remove all hooks. Idempotent."""
        self.stop()
        self._hooks.close()

    def _before_model(self, module: nn.Module, args: Any) -> None:
        if not torch.compiler.is_compiling():
            self.stop()

    def _after_layer(self, module: nn.Module, args: Any, output: Any) -> None:
        if torch.compiler.is_compiling() or not self.is_in_forward_pass():
            return
        if torch.is_grad_enabled():
            self._latest = module
            if not self._is_started:
                self._is_started = True
                self.__enter__()  # type: ignore[no-untyped-call]
        if self._is_started:  # A reentrant checkpoint runs its layers without a gradient.
            self._have_run.add(module)
