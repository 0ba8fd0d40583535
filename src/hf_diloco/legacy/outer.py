"""An outer optimizer for named tensors. Runs use :class:`~hf_diloco.algorithm.outer.RuleOptimizer` instead."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor


class OuterOptimizer:
    """SGD with optional momentum, which updates the global parameters in place.

    Args:
        values: The fp32 global parameters by name.
        lr: Outer learning rate. With 1 and no momentum, the global parameters become the merged local parameters.
        momentum: Momentum factor. ``None`` derives it from the number of learners, and keeps the length of each step.
        nesterov: Whether to use Nesterov momentum.

    Raises:
        ValueError: A parameter is not fp32, or ``lr`` is negative.
    """

    def __init__(
        self, values: Mapping[str, Tensor], lr: float, momentum: float | None = None, nesterov: bool = True
    ) -> None:
        for name, value in values.items():
            if value.dtype != torch.float32:
                raise ValueError(f"the global value of {name!r} must be torch.float32, got {value.dtype}")
        if lr < 0:
            raise ValueError(f"Invalid learning rate: {lr}")
        self._values = dict(values)
        self._lr = lr
        self._momentum = momentum
        self._nesterov = nesterov
        self._buffers: dict[str, Tensor] = {}

    @torch.no_grad()
    def step(self, pseudogradients: Mapping[str, Tensor], num_learners: int = 1) -> None:
        """Take one outer step. Raise ``ValueError`` if the names, shapes or dtypes do not match the parameters."""
        self._check(pseudogradients, "pseudogradient")
        momentum = 1 - num_learners**-0.5 if self._momentum is None else self._momentum
        for name, value in self._values.items():
            delta = pseudogradients[name]
            if not momentum:
                self._buffers.pop(name, None)
                value.sub_(delta, alpha=self._lr)
                continue
            buffer = self._buffers.setdefault(name, torch.zeros_like(value)).mul_(momentum).add_(delta)
            ahead = torch.add(delta, buffer, alpha=momentum)
            lr = self._lr
            if self._momentum is None and ahead.any():
                lr *= float(delta.double().norm() / ahead.double().norm())
            value.sub_(ahead if self._nesterov else buffer, alpha=lr)

    def state_dict(self) -> dict[str, Tensor]:
        """Return the momentum buffers by name, without copying. The dict is empty until a step has used momentum."""
        return dict(self._buffers)

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load a copy of a state dict, which may be empty. Raise ``ValueError`` if it does not match the parameters."""
        if state:
            self._check(state, "momentum")
        self._buffers = {name: buffer.detach().clone() for name, buffer in state.items()}

    def _check(self, tensors: Mapping[str, Tensor], what: str) -> None:
        if differing := sorted(tensors.keys() ^ self._values.keys()):
            missing = differing[0] in self._values
            raise ValueError(f"{'no' if missing else 'unknown'} {what} {'for ' if missing else ''}{differing[0]!r}")
        for name, value in self._values.items():
            got = tensors[name]
            if got.shape != value.shape or got.dtype != value.dtype:
                raise ValueError(
                    f"{what} of {name!r} must be {tuple(value.shape)} of {value.dtype}, "
                    f"got {tuple(got.shape)} of {got.dtype}"
                )
