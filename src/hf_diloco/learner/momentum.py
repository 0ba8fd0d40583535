"""Adapts the moments of the inner optimizer to the combined batch. See algorithm/batch_scaling.py."""

from __future__ import annotations

import re
from typing import Any

from hf_diloco.algorithm.batch_scaling import MAX_RAISED_BETA, raised_beta
from hf_diloco.learner.weight_decay import unwrap_optimizer, uses_muon

# These are implementations of the same rule. Variants that tune their own rate or need no schedule have other names.
_ADAM = re.compile(r"(Paged|Fused|DeepSpeedCPU)?AdamW?(\d+bit|Fp8)?")


def is_scalable(optimizer: Any) -> bool:
    """Return whether an optimizer is Adam or Muon, for which the scaling with the batch is measured."""
    return bool(_ADAM.fullmatch(type(unwrap_optimizer(optimizer)).__name__)) or uses_muon(optimizer)


class MomentumScaling:
    """Raises the momentum to a power for one step, so that schedulers and checkpoints keep the script's value."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._originals: list[tuple[dict[str, Any], str, Any]] = []

    def scale(self, power: float) -> None:
        """Change Adam's first beta or Muon's momentum in each parameter group."""
        if power == 1:
            return
        for group in self._optimizer.param_groups:
            if betas := group.get("betas"):
                self._originals.append((group, "betas", betas))
                group["betas"] = (betas[0] ** power, *betas[1:])
            if momentum := group.get("momentum"):
                self._originals.append((group, "momentum", momentum))
                group["momentum"] = momentum**power

    def restore(self) -> None:
        """Undo :meth:`scale`. Safe to call more than once."""
        while self._originals:
            group, name, value = self._originals.pop()
            group[name] = value


class RaisedBeta:
    """Raises Adam's second beta for one step, and keeps any change that the optimizer itself makes to the betas."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._is_scalable = is_scalable(optimizer)
        self._changes: list[tuple[dict[str, Any], float, float]] = []  # the group, the script's value and ours

    def apply(self, memory_factor: float) -> None:
        """Make the second moment of each parameter group span ``memory_factor`` times as many steps."""
        if memory_factor == 1 or not self._is_scalable:
            return
        for group in self._optimizer.param_groups:
            betas = group.get("betas")
            # A tensor is left alone, because reading it might wait for the device.
            if betas and isinstance(betas[1], float) and betas[1] < MAX_RAISED_BETA:
                raised = raised_beta(betas[1], memory_factor)
                self._changes.append((group, betas[1], raised))
                _set_second_beta(group, raised)

    def restore(self) -> None:
        """Undo :meth:`apply`. Safe to call more than once."""
        while self._changes:
            group, original, raised = self._changes.pop()
            if group["betas"][1] is raised:
                _set_second_beta(group, original)


def _set_second_beta(group: dict[str, Any], value: float) -> None:
    first, _, *others = betas = group["betas"]
    changed = [first, value, *others]
    group["betas"] = changed if isinstance(betas, list) else tuple(changed)
