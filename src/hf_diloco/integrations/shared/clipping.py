"""Applies algorithm/clipping.py to the gradients of Trainer and of training loops."""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch import Tensor
from torch.distributed.tensor import DTensor
from torch.nn.utils import clip_grads_with_norm_, get_total_norm

from hf_diloco.algorithm.clipping import CombinedClipping
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.learner.model.zero import backup_optimizer
from hf_diloco.learner.optimizer.weight_decay import can_correct_zero_clipping, normalizes_gradients, unwrap_optimizer
from hf_diloco.learner.rank import Rank
from hf_diloco.protocol.schedule import Schedule

# No fp32 norm reaches this without overflowing. An infinite limit, divided by such a norm, would make gradients NaN.
_UNREACHABLE_NORM = 1e30


class GradientClipping:
    """Corrects the gradients after ``accelerator.clip_grad_norm_``. The norm that the script sees is unchanged.

    This lengthens most gradients, so it is limited to optimizers whose step does not grow with them. DeepSpeed clips
    inside its own step, so its gradients are corrected when it passes them to the optimizer that it wraps.

    Args:
        accelerator: The script's accelerator, if it has one.
        optimizer: The inner optimizer.
        learner: This rank of the learner, whose schedule has the number of learners.
        hooks: Closing these restores the script's own clipping.
    """

    def __init__(self, accelerator: Any, optimizer: Any, learner: Rank, hooks: Hooks) -> None:
        self._learner = learner
        self._parts: dict[int, CombinedClipping] = defaultdict(CombinedClipping)  # by the id of their first parameter
        if accelerator is not None and normalizes_gradients(optimizer):
            hooks.override(accelerator, "clip_grad_norm_", self._clip)
        if can_correct_zero_clipping(optimizer):
            correction = _ZeroCorrection(optimizer, learner)
            for inner in filter(None, (unwrap_optimizer(optimizer), backup_optimizer(optimizer))):
                hooks.enter_context(inner.register_step_pre_hook(correction.before_step))

    def _clip(
        self, clip: Callable[..., Any], parameters: Tensor | Iterable[Tensor], max_norm: float, norm_type: float = 2
    ) -> Any:
        schedule = self._learner.schedule
        if norm_type != 2 or not 0 < max_norm < math.inf:
            return clip(parameters, max_norm, norm_type)
        if max_norm < _UNREACHABLE_NORM:
            self._learner.max_gradient_norm = float(max_norm)
        weights = [parameters] if isinstance(parameters, Tensor) else list(parameters)
        norm = clip(weights, max_norm, norm_type)
        if isinstance(norm, Tensor) and weights:
            history = self._parts[id(weights[0])]
            if history.begin_step(schedule.num_clipped_together):
                _correct(weights, history, _whole(norm), max_norm, schedule)
        return norm


class _ZeroCorrection:
    """Corrects the clipped partitions of DeepSpeed, which takes one step of the wrapped optimizer for each of them."""

    def __init__(self, zero: Any, learner: Rank) -> None:
        self._zero = zero
        self._learner = learner
        self._combined = CombinedClipping()
        self._norm: Any = None  # DeepSpeed creates a new one in each of its steps.
        self._factor: Tensor | None = None

    def before_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        norm, num_learners = self._zero._global_grad_norm, self._learner.schedule.num_clipped_together
        if norm is not self._norm:
            self._norm = norm
            if self._combined.begin_step(num_learners):
                self._factor = self._combined.correction(torch.as_tensor(norm), self._zero.clip_grad, num_learners)
        if self._factor is not None:
            _scale([weight for group in optimizer.param_groups for weight in group["params"]], self._factor)


class TrainerClipping:
    """Clips in Trainer's ``on_pre_optimizer_step``, because with tensor parallelism it bypasses the accelerator.

    That event follows Trainer's own clipping, and does not pass the norm. ``max_grad_norm`` is therefore out of reach
    between the last backward pass and the event, so that Trainer only unscales the gradients and logs their norm.
    """

    def __init__(self, trainer: Any, learner: Rank) -> None:
        self._args = trainer.args
        self._gradient_state = trainer.accelerator.gradient_state
        self._learner = learner
        self._combined = CombinedClipping()
        self._max_norm: float | None = None  # the script's, while it is replaced
        self._applies = normalizes_gradients(trainer.optimizer) and not trainer.is_deepspeed_enabled

    def clip(self, parameters: Iterable[Tensor]) -> None:
        """Clip the gradients, unless Trainer has done so."""
        max_norm = self._max_norm
        self.restore_limit()
        if max_norm is None or not (weights := [weight for weight in parameters if weight.grad is not None]):
            return
        by_mesh = defaultdict(list)  # no operation can span several device meshes
        for weight in weights:
            by_mesh[getattr(weight.grad, "device_mesh", None)].append(weight)
        norm = torch.stack([_gradient_norm(group) for group in by_mesh.values()]).norm()
        for group in by_mesh.values():
            clip_grads_with_norm_(group, max_norm, norm)
        _correct(weights, self._combined, norm, max_norm, self._learner.schedule)

    def after_backward(self) -> None:
        """Take over from Trainer's clipping after the last batch of a step."""
        limit = self._args.max_grad_norm or 0.0
        will_clip = self._applies and self._gradient_state.sync_gradients and 0 < limit < math.inf
        if will_clip:
            self._learner.max_gradient_norm = float(limit)
        if will_clip and self._combined.begin_step(self._learner.schedule.num_clipped_together):
            self._max_norm, self._args.max_grad_norm = limit, _UNREACHABLE_NORM

    def restore_limit(self) -> None:
        """Give the script its ``max_grad_norm`` back."""
        if self._max_norm is not None:
            self._args.max_grad_norm, self._max_norm = self._max_norm, None


def _gradient_norm(weights: list[Tensor]) -> Tensor:
    return _whole(get_total_norm([weight.grad for weight in weights if weight.grad is not None]))


def _whole(norm: Tensor) -> Tensor:
    return norm.full_tensor() if isinstance(norm, DTensor) else norm


def _correct(weights: list[Tensor], history: CombinedClipping, norm: Tensor, limit: float, schedule: Schedule) -> None:
    _scale(weights, history.correction(norm.detach(), limit, schedule.num_clipped_together))


@torch.no_grad()
def _scale(weights: list[Tensor], factor: Tensor) -> None:
    for weight in weights:
        gradient = weight.grad.to_local() if isinstance(weight.grad, DTensor) else weight.grad
        if gradient is not None:
            gradient.mul_(factor.to(gradient.device))
