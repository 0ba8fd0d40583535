"""The outer optimizer, which applies a merged pseudogradient to a fragment's global value.

DiLoCo (arXiv 2311.08105) and Decoupled DiLoCo (arXiv 2604.21428) use SGD with Nesterov momentum on the merged Δ:

    b ← μ b + Δ          (b = Δ at the first step)
    u = Δ + μ b          with Nesterov momentum, u = b without
    Θ ← Θ - lr u

This momentum also lengthens the step, by up to 1 + μ / (1 - μ), so lr and μ must be tuned together for each number of
learners and length of run. The default momentum changes only the direction of the step. It grows with the number of
working learners M, and is zero for a single learner:

    μ = 1 - 1 / √M       Θ ← Θ - lr ‖Δ‖ φ(u)       φ(x) = x / ‖x‖

`outer_boost` multiplies lr by 1 + boost (1 - 1 / √M), and each step is also multiplied by a `scale` from weighting.py.
With M > 1, the default merge rule lowers the boost for large updates and the momentum for frequent merges (see
step_rule.py). It also orthogonalizes Δ first (see orthogonalize.py), but shortens none of its directions. If the
learners have trained at a lower rate because their updates are large, it takes the step of damping.py instead.

The rules of earlier releases leave embeddings out. `orthogonal` also shortens the dominant directions, `balanced`
adapts to each update (see balance.py), and `auto` is `orthogonal` with a factor of 1 + boost for a classifier.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from hf_diloco.algorithm.balance import Balance, measure_balance, relative_rank
from hf_diloco.algorithm.codec import slabs
from hf_diloco.algorithm.damping import Damping
from hf_diloco.algorithm.merge import squared_norm
from hf_diloco.algorithm.orthogonalize import is_classifier, is_orthogonalized, orthogonalize_
from hf_diloco.algorithm.step_rule import StepRule
from hf_diloco.algorithm.whitening import add_momentum_, whiten_
from hf_diloco.core.encodings import noise_encoding_of
from hf_diloco.core.fragments import Fragment, FragmentLayout
from hf_diloco.core.memory import new_buffer
from hf_diloco.core.settings import SyncerConfig


class OuterStep(NamedTuple):
    """The state and coefficients for one tensor's next outer optimizer step."""

    value: Tensor
    buffer: Tensor | None  # b; None without momentum
    is_first: bool  # the buffer is new and zero
    lr: float
    momentum: float
    keeps_length: bool  # lr is still to be multiplied by `length_ratio`
    orthogonalizes: bool
    min_gain: float = 0.0  # of the orthogonalization
    skipped: frozenset[str] | None = None  # by the orthogonalization
    damping: Damping | None = None  # Δ already includes the momentum, and is still to be whitened


class OuterOptimizer:
    """The outer optimizer (SGD with optional momentum), which updates the global parameters in place.

    Args:
        values: The fp32 global parameters by name. They are updated in place, so they may be in shared memory.
        lr: Outer learning rate. With 1 and no momentum, the global parameters become the merged local parameters.
        momentum: Momentum factor. 0 disables momentum, and ``None`` derives it from the number of merged learners.
        nesterov: Whether to use Nesterov momentum. Runs always do; the argument is kept for compatibility.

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
        self._buffers: dict[str, Tensor] = {}  # b above
        self._orthogonalize: Callable[..., None] | None = None
        self._whiten: Callable[..., None] | None = None
        self.upload_format = "fp32"  # of the next step's updates; their rounding noise is not amplified
        self.num_inner_steps = math.inf  # between the previous step and the next
        self.outer_step = math.inf  # of the version that the next step creates
        self.damping: Damping | None = None  # of the next step
        self.update_size: float | None = None  # of the latest step; see step_rule.py
        self._boost = 0.0
        self._boosts_fully = False
        self._skipped: frozenset[str] | None = None
        self._step_rule: StepRule | None = None  # of `rms`
        self._balanced_rank: float | None = None  # of `balanced`

    @classmethod
    def for_fragment(
        cls, value: Tensor, fragment: Fragment, layout: FragmentLayout, config: SyncerConfig
    ) -> OuterOptimizer:
        """Create the optimizer for a fragment's flat parameters, which are stored under the name "value".

        A step that orthogonalizes overwrites the pseudogradient instead of allocating memory.
        """
        optimizer = cls({"value": value}, lr=config.outer_lr, momentum=config.outer_momentum)
        optimizer.upload_format = noise_encoding_of(config.wire_format, config)
        optimizer._boost = config.outer_boost
        optimizer._boosts_fully = config.merge == "auto" and is_classifier(layout.shapes)
        if is_orthogonalized(config.merge, layout.shapes, config.outer_boost):
            optimizer._orthogonalize = partial(orthogonalize_, fragment=fragment)
        if config.merge == "rms":
            optimizer._skipped = layout.adapters
            optimizer._whiten = partial(whiten_, fragment=fragment)
            optimizer._step_rule = StepRule(fragment, layout, config.outer_boost, delays_momentum=config.revision > 1)
        elif config.merge == "balanced":
            optimizer._balanced_rank = relative_rank(layout.shapes.values())
            if optimizer._balanced_rank < 1:
                optimizer._orthogonalize = None
        return optimizer

    def step(self, pseudogradients: Mapping[str, Tensor], num_learners: int = 1) -> None:
        """Take one outer step. ``num_learners`` is the number of learners that contributed to the pseudogradients.

        Raises:
            ValueError: The names, shapes or dtypes do not match the parameters, which are then left unchanged.
        """
        for _ in self.moved_slabs(pseudogradients, num_learners):
            pass

    @torch.no_grad()
    def moved_slabs(
        self, pseudogradients: Mapping[str, Tensor], num_learners: int = 1, scale: float = 1.0
    ) -> Iterator[Tensor]:
        """Run :meth:`step` incrementally, yielding each updated chunk. The caller must exhaust the iterator."""
        self._check(pseudogradients, "pseudogradient")
        for name in self._values:
            step = self.begin_step(name, num_learners, scale, pseudogradients[name])
            pseudogradient = pseudogradients[name]
            if self._whiten and step.damping:
                self._whiten(pseudogradient, damping=step.damping)
            if self._orthogonalize and step.orthogonalizes:
                self._orthogonalize(
                    pseudogradient, wire_format=self.upload_format, min_gain=step.min_gain, skipped=step.skipped
                )
            if step.buffer is None:
                for moving, delta in _slabs(step.value, pseudogradient):
                    yield moving.sub_(delta, alpha=step.lr)
                continue
            parts = (
                (delta, mean.copy_(delta) if step.is_first else mean.mul_(step.momentum).add_(delta))
                for delta, mean in _slabs(pseudogradient, step.buffer)
            )
            ratio = length_ratio(*_squared_lengths(parts, step.momentum))
            lr = step.lr * ratio if step.keeps_length else step.lr
            for moving, delta, mean in _slabs(step.value, pseudogradient, step.buffer):
                if self._nesterov:
                    moving.sub_(delta, alpha=lr)
                yield moving.sub_(mean, alpha=lr * step.momentum if self._nesterov else lr)

    def begin_step(self, name: str, num_learners: int, scale: float = 1.0, delta: Tensor | None = None) -> OuterStep:
        """Prepare the momentum buffer for ``name``, and return the state and coefficients for its next step.

        The merge rule may adapt them to the merged pseudogradient ``delta``. A damped step overwrites it.
        """
        value = self._values[name]
        self.update_size = None
        if self._step_rule is not None and delta is not None and num_learners > 1:
            self.update_size = self._step_rule.size(delta, value)
            if self.damping is not None:
                return self._begin_damped_step(name, delta, self.damping, scale)
        balance = self._balance(name, delta, num_learners) if num_learners > 1 and delta is not None else Balance()
        momentum = 1 - num_learners**-0.5 if self._momentum is None else self._momentum
        boost_share = float(num_learners > 1) if self._boosts_fully else 1 - num_learners**-0.5
        boost = 1 + self._boost * boost_share * balance.boost_factor
        is_first = name not in self._buffers
        if not momentum:
            self._buffers.pop(name, None)
        elif is_first:
            self._buffers[name] = _new_like(value).zero_()
        return OuterStep(
            value=value,
            buffer=self._buffers.get(name),
            is_first=is_first,
            lr=self._lr * boost * scale,
            momentum=momentum * balance.momentum_factor if self._momentum is None else momentum,
            keeps_length=self._momentum is None,
            orthogonalizes=self._orthogonalize is not None and num_learners > 1,
            min_gain=balance.kept_length / boost,
            skipped=self._skipped,
        )

    def _begin_damped_step(self, name: str, delta: Tensor, damping: Damping, scale: float) -> OuterStep:
        if name not in self._buffers:
            self._buffers[name] = _new_like(delta).zero_()
        add_momentum_(delta, self._buffers[name], damping.rate_factor, self.num_inner_steps)
        return OuterStep(
            value=self._values[name],
            buffer=None,
            is_first=False,
            lr=self._lr * scale,
            momentum=0.0,
            keeps_length=False,
            orthogonalizes=False,
            damping=damping,
        )

    def _balance(self, name: str, delta: Tensor, num_learners: int) -> Balance:
        if self._step_rule is not None and self.update_size is not None:
            return self._step_rule.balance(self.update_size, num_learners, self.num_inner_steps, self.outer_step)
        if self._balanced_rank is not None:
            return measure_balance(delta, self._values[name], self._buffers.get(name), self._balanced_rank)
        return Balance()

    def state_dict(self) -> dict[str, Tensor]:
        """Return the momentum buffers by name, without copying. The dict is empty until a step has used momentum."""
        return dict(self._buffers)

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load a copy of a state dict. An empty dict resets the momentum.

        Raises:
            ValueError: The names, shapes or dtypes do not match the parameters.
        """
        if state:
            self._check(state, "momentum")
        self._buffers = {name: _new_like(buffer).copy_(buffer.detach()) for name, buffer in state.items()}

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


def _new_like(tensor: Tensor) -> Tensor:
    """Allocate a tensor of the same shape outside the heap, so that its memory is released when it is freed."""
    return new_buffer(tensor.numel(), device=tensor.device).view(tensor.shape)


def _slabs(*tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    return zip(*(slabs(tensor.view(-1)) for tensor in tensors), strict=True)


def length_ratio(own_squares: float, both_squares: float) -> float:
    """Return the factor ‖Δ‖ / ‖Δ + μ b‖ that rescales a momentum step to the pseudogradient's norm."""
    return math.sqrt(own_squares / max(both_squares, torch.finfo(torch.float64).tiny))


def _squared_lengths(parts: Iterable[tuple[Tensor, ...]], momentum: float) -> tuple[float, float]:
    """Return the squared norms of the pseudogradient Δ and the momentum step Δ + μ b, computed in a single pass."""
    own = both = 0.0
    scratch = torch.empty(0)
    for delta, mean in parts:
        own += squared_norm(delta)
        both += squared_norm(torch.add(delta, mean, alpha=momentum, out=scratch.resize_(delta.shape)))
    return own, both
