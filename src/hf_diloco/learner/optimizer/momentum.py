"""Adapts the momentum of the inner optimizer to the combined batch. See algorithm/batch_scaling.py."""

import re
from typing import Any

from hf_diloco.learner.optimizer.joint import members_of
from hf_diloco.learner.optimizer.weight_decay import unwrap_optimizer, uses_muon

# These are implementations of the same rule. Variants that tune their own rate or need no schedule have other names.
_ADAM = re.compile(r"(Paged|Fused|DeepSpeedCPU)?AdamW?(\d+bit|Fp8)?")


def is_scalable(optimizer: Any) -> bool:
    """Return whether an optimizer is Adam or Muon, for which the scaling with the batch is measured."""
    members = members_of(optimizer)
    return bool(members) and all(
        _ADAM.fullmatch(type(unwrap_optimizer(member)).__name__) or uses_muon(member) for member in members
    )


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
