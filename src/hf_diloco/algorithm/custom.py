"""Runs a user's merge rule or PyTorch optimizer in place of the built-in one.

docs/extending.md has their contract. They run on one thread, so that a replay on another machine rounds alike.
"""

import inspect
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from hf_diloco.algorithm.arithmetic import Arithmetic, exact_denormals
from hf_diloco.algorithm.codec import Slabs, slabs
from hf_diloco.algorithm.merge import MergeAccumulator
from hf_diloco.algorithm.outer import Descent
from hf_diloco.algorithm.packed_state import pack, unpack
from hf_diloco.algorithm.rules.base import Context
from hf_diloco.algorithm.threads import single_thread
from hf_diloco.core.factories import Factory, registered
from hf_diloco.core.fragments import Fragment
from hf_diloco.core.memory import new_buffer
from hf_diloco.errors import ConfigError, Setting

_CONTRACTS = {
    "merge": "take stacked updates and their weights, and return a finite tensor with the shape of one update",
    "outer_optimizer": "take a list of parameters and return a torch.optim.Optimizer that keeps all of them finite",
}


class CustomAccumulator(MergeAccumulator):
    """Keeps every update of a round in fp32, and then merges them tensor by tensor with the function ``name``."""

    def __init__(self, fragment: Fragment, name: str, buffer: Tensor | None = None) -> None:
        super().__init__(fragment, "average", buffer)
        self._name = name
        self._rule = registered("merge", name)
        self._updates: list[list[Tensor]] = []
        self._weights: list[float] = []

    def _accumulate(self, update: Slabs, weight: float, norms: Tensor, *, in_place: bool) -> None:
        flat = new_buffer(self._fragment.num_parameters)
        for kept, slab in zip(slabs(flat), update(), strict=True):
            kept.copy_(slab)
        self._updates.append(_shaped(flat, self._fragment))
        self._weights.append(weight)

    @torch.no_grad()
    def result(self) -> Tensor:
        """Return the flat pseudogradient. Raise ``ConfigError`` if the rule fails or breaks its contract."""
        weights = [weight / self.total_weight for weight in self._weights]
        outputs = _shaped(self._sum, self._fragment)
        with _user_code("merge", self._name), single_thread():
            for piece, output, *updates in zip(self._fragment.slices, outputs, *self._updates, strict=True):
                merged = self._rule(
                    torch.stack(updates), torch.tensor(weights), **_accepted(self._rule, name=piece.name)
                )
                if not isinstance(merged, Tensor):
                    raise TypeError(f"it returned a {type(merged).__name__}")
                if merged.shape != output.shape:
                    raise ValueError(f"it returned the shape {tuple(merged.shape)} for {piece.name}, not {piece.shape}")
                _require_finite(output.copy_(merged))
        return self._sum


class CustomOuterOptimizer:
    """Updates a fragment's flat ``value`` with the optimizer that the function ``name`` creates.

    All methods raise ``ConfigError`` if that optimizer fails or breaks its contract.
    """

    def __init__(self, value: Tensor, fragment: Fragment, name: str) -> None:
        self._value = value
        self._fragment = fragment
        self._name = name
        self._factory = registered("outer_optimizer", name)
        self._optimizer: torch.optim.Optimizer | None = None  # created late, since it may copy the initial parameters
        self._parameters: list[Tensor] = []
        self._initial_groups: list[dict[str, Any]] = []

    @exact_denormals()
    def step(self, arithmetic: Arithmetic, merged: Tensor, context: Context) -> Descent:
        """Take one step with the merged pseudogradient as the gradient. Nothing is left to subtract afterwards."""
        # Scaling the gradient instead of the step would have no effect on an adaptive optimizer.
        before = None if context.scale == 1 else self._value.clone()
        with _user_code("outer_optimizer", self._name), single_thread():
            optimizer = self._optimizer or self._create()
            gradients = _shaped(merged, self._fragment)
            for parameter, gradient in zip(self._parameters, gradients, strict=True):
                parameter.grad = gradient.clone()  # the optimizer may keep it, but its buffer is reused
            optimizer.step()
            for parameter, view in zip(self._parameters, _shaped(self._value, self._fragment), strict=True):
                parameter.grad = None
                parameter.data = view.copy_(parameter.data)  # some optimizers assign a new tensor to `data`
            _require_finite(self._value)
            if before is not None:
                self._value.lerp_(before, 1 - context.scale)
        return Descent()

    def state_dict(self) -> dict[str, Tensor]:
        """Return the optimizer's state. Options are included only if it changed them, so a resume may edit the rest."""
        if self._optimizer is None:
            return {}
        with _user_code("outer_optimizer", self._name):
            state = self._optimizer.state_dict()
            groups = zip(state["param_groups"], self._initial_groups, strict=True)
            changed = [_changed_options(group, initial) for group, initial in groups]
            return pack([type(self._optimizer).__name__, {**state, "param_groups": changed}])

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load a copy of the output of :meth:`state_dict`. An empty dict resets the optimizer."""
        self._optimizer = None
        if not state:
            return
        with _user_code("outer_optimizer", self._name):
            optimizer = self._create()
            kind, saved = unpack(state)
            if kind != type(optimizer).__name__:
                raise TypeError(f"it now returns {type(optimizer).__name__}, but the run was saved with {kind}")
            groups = zip(self._initial_groups, saved["param_groups"], strict=True)
            optimizer.load_state_dict({**saved, "param_groups": [initial | changed for initial, changed in groups]})

    def _create(self) -> torch.optim.Optimizer:
        self._parameters = [torch.nn.Parameter(view) for view in _shaped(self._value, self._fragment)]
        names = [piece.name for piece in self._fragment.slices]
        optimizer = self._factory(list(self._parameters), **_accepted(self._factory, names=names))
        if not isinstance(optimizer, torch.optim.Optimizer):
            raise TypeError(f"it returned a {type(optimizer).__name__}")
        optimized = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        for name, parameter in zip(names, self._parameters, strict=True):
            if id(parameter) not in optimized:
                raise ValueError(f"the optimizer does not hold {name}")
        self._optimizer = optimizer
        self._initial_groups = optimizer.state_dict()["param_groups"]
        return optimizer


@contextmanager
def _user_code(setting: str, name: str) -> Iterator[None]:
    """Report any failure as an error of the setting."""
    try:
        yield
    except Exception as error:
        reason = f"{type(error).__name__}: {error}"
        raise ConfigError(Setting(setting, name), f" failed ({reason}). It must {_CONTRACTS[setting]}.") from error


def _shaped(flat: Tensor, fragment: Fragment) -> list[Tensor]:
    return [flat.narrow(0, piece.offset, piece.num_parameters).view(piece.shape) for piece in fragment.slices]


def _accepted(function: Factory, **optional: Any) -> dict[str, Any]:
    """Select the optional arguments that a function declares."""
    declared = inspect.signature(function).parameters
    return {name: value for name, value in optional.items() if name in declared}


def _changed_options(group: Mapping[str, Any], initial: Mapping[str, Any]) -> dict[str, Any]:
    """Select the entries of a parameter group that differ from their initial values, or may have changed in place."""
    return {
        name: value
        for name, value in group.items()
        if name not in initial or isinstance(value, Tensor | list | dict) or value != initial[name]
    }


def _require_finite(values: Tensor) -> None:
    if not values.isfinite().all():
        raise ValueError("it produced NaN or infinity")
