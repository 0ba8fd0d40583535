"""Presents several optimizers as one, as in a loop that trains its matrices with Muon and the rest with AdamW."""

from collections import ChainMap
from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer


class JointOptimizer(Optimizer):
    """A view of optimizers with disjoint parameters, each of which the script steps once in every update.

    Code that changes a step hooks into the ``members``. Code that only counts updates hooks into :meth:`step`.

    Attributes:
        members: The optimizers, without Accelerate's wrappers.
        step_was_skipped: Whether fp16 loss scaling has skipped the latest step of all members.
    """

    def __init__(self, members: Sequence[Optimizer]) -> None:
        self.members = tuple(members)
        self.defaults = dict(ChainMap(*(member.defaults for member in members)))
        self.step_was_skipped = False

    # Loading a state replaces a member's groups and its state, so these are looked up each time.

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return [group for member in self.members for group in member.param_groups]

    @property
    def state(self) -> dict[Any, Any]:  # type: ignore[override]
        return {parameter: entries for member in self.members for parameter, entries in member.state.items()}

    def step(self) -> None:  # type: ignore[override]
        """Mark the end of an update, after the script has stepped the last member."""


def members_of(optimizer: Any) -> Sequence[Any]:
    """Return the optimizers whose ``step`` the script calls."""
    if optimizer is None:
        return ()
    return optimizer.members if isinstance(optimizer, JointOptimizer) else (optimizer,)
