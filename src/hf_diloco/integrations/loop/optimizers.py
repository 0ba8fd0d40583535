"""Finds the updates of a loop among the steps of its prepared optimizers."""

from collections.abc import Callable
from functools import partial
from typing import Any

from accelerate import Accelerator
from accelerate.utils import DistributedType

from hf_diloco.integrations.loop.models import trained_model
from hf_diloco.integrations.shared.membership import inner_optimizer
from hf_diloco.integrations.shared.model_group import ModelGroup
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.integrations.shared.setup.refusals import reject_loop
from hf_diloco.learner.optimizer.joint import JointOptimizer
from hf_diloco.learner.optimizer.step_hooks import undo_after_errors
from hf_diloco.learner.uncompiled import uncompiled


class LoopOptimizers:
    """The prepared optimizers of a loop. There may be several if they divide the parameters of one model.

    Attributes:
        prepared: The optimizers that the script steps.
        optimizer: The only one of them, or their :class:`JointOptimizer`.
    """

    def __init__(self, accelerator: Accelerator) -> None:
        self.prepared = list(accelerator._optimizers)
        self.optimizer: Any = self.prepared[0] if len(self.prepared) == 1 else _join(accelerator)
        self._stepped: list[Any] = []  # in the current update

    @property
    def is_within_update(self) -> bool:
        """Whether the script has stepped some of the optimizers, but not yet all."""
        return bool(self._stepped)

    def watch(self, hooks: Hooks) -> None:
        """Follow the steps of several optimizers, and step the joint one after the last of them."""
        if len(self.prepared) > 1:
            for optimizer in self.prepared:
                hooks.override(optimizer, "step", partial(self._step, optimizer))

    def _step(self, optimizer: Any, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self._check_step(optimizer)
        result = step(*args, **kwargs)
        self._record_step(optimizer)
        return result

    @uncompiled
    def _check_step(self, optimizer: Any) -> None:
        if optimizer in self._stepped:
            name = type(inner_optimizer(optimizer)).__name__
            reject_loop(f"its optimizers must each take one step in an update, but {name} takes a second one")

    @uncompiled
    def _record_step(self, optimizer: Any) -> None:
        self._stepped.append(optimizer)
        if len(self._stepped) < len(self.prepared):
            return
        self._stepped.clear()
        if optimizer.gradient_state.sync_gradients:
            self.optimizer.step_was_skipped = all(one.step_was_skipped for one in self.prepared)
            if not self.optimizer.step_was_skipped:
                self.optimizer.step()


def _join(accelerator: Accelerator) -> JointOptimizer:
    prepared = accelerator._optimizers
    joint = JointOptimizer([inner_optimizer(one) for one in prepared])
    problem = f"it has {len(prepared)} optimizers"
    if accelerator.distributed_type == DistributedType.DEEPSPEED:
        reject_loop(f"{problem}, but DeepSpeed steps only one")
    ids = [id(parameter) for group in joint.param_groups for parameter in group["params"]]
    if len(set(ids)) < len(ids):
        reject_loop(f"{problem}, which train some of the same parameters")
    if isinstance(trained_model(accelerator, joint), ModelGroup):
        reject_loop(f"{problem} for several models, but these need one optimizer")
    if any(callable(getattr(member, "eval", None)) for member in joint.members):
        reject_loop(f"{problem}, but a schedule-free optimizer must be the only one")
    for one in prepared:
        if one.scaler is not None:
            # Accelerate then calls the `step` that the inner optimizer had when it was prepared.
            undo_after_errors(one, inner_optimizer(one))
    return joint
