"""Adapts the moments of the inner optimizer to the combined batch. See algorithm/batch_scaling.py."""

from __future__ import annotations

import re
from typing import Any

from hf_diloco.algorithm.batch_scaling import MAX_RAISED_BETA, raised_beta
from hf_diloco.learner.weight_decay import unwrap_optimizer, uses_muon
from hf_diloco.protocol.schedule import Schedule

# These are implementations of the same rule. Variants that tune their own rate or need no schedule have other names.
_ADAM = re.compile(r"(Paged|Fused|DeepSpeedCPU)?AdamW?(\d+bit|Fp8)?")


def is_scalable(optimizer: Any) -> bool:
    """Return whether an optimizer is Adam or Muon, for which the scaling with the batch is measured."""
    return bool(_ADAM.fullmatch(type(unwrap_optimizer(optimizer)).__name__)) or uses_muon(optimizer)


class MomentumScaling:
    """Changes the decay of the moments for one step, so that schedulers and checkpoints keep the script's values."""

    def __init__(self, optimizer: Any) -> None:
        self._optimizer = optimizer
        self._is_scalable = is_scalable(optimizer)
        self._originals: list[tuple[dict[str, Any], str, Any]] = []

    def scale(self, schedule: Schedule) -> None:
        """Change Adam's betas or Muon's momentum in each parameter group."""
        if schedule.momentum_power != 1:
            self._lower_momentum(schedule.momentum_power)
        if schedule.memory_factor != 1 and self._is_scalable:
            self._lengthen_memory(schedule.memory_factor)

    def _lower_momentum(self, power: float) -> None:
        for group in self._optimizer.param_groups:
            if betas := group.get("betas"):
                self._change(group, "betas", (betas[0] ** power, *betas[1:]))
            if momentum := group.get("momentum"):
                self._change(group, "momentum", momentum**power)

    def _lengthen_memory(self, factor: float) -> None:
        for group in self._optimizer.param_groups:
            betas = group.get("betas")
            # A tensor is left alone, because reading it might wait for the device.
            if betas and isinstance(betas[1], float) and betas[1] < MAX_RAISED_BETA:
                self._change(group, "betas", (betas[0], raised_beta(betas[1], factor), *betas[2:]))

    def _change(self, group: dict[str, Any], name: str, value: Any) -> None:
        self._originals.append((group, name, group[name]))
        group[name] = value

    def restore(self) -> None:
        """Undo :meth:`scale`. Safe to call more than once."""
        while self._originals:
            group, name, value = self._originals.pop()
            group[name] = value
