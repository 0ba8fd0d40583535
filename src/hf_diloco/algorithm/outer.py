"""The outer optimizer of a fragment, which runs the merge rule and keeps its momentum between merges."""

from collections.abc import Mapping
from typing import NamedTuple, Protocol

from torch import Tensor

from hf_diloco.algorithm.arithmetic import Arithmetic, Term, exact_denormals
from hf_diloco.algorithm.merged_update import MergedUpdate
from hf_diloco.algorithm.rules.base import Context, Rule
from hf_diloco.core.memory import new_buffer

_MOMENTUM = "momentum"  # its name in checkpoints


class Descent(NamedTuple):
    """The outcome of an outer step.

    Attributes:
        terms: What is still to be subtracted from the global value. That shares a pass with the broadcast.
        update_size: The size of the merged update, if the rule follows it.
    """

    terms: tuple[Term, ...] = ()
    update_size: float | None = None


class FragmentOptimizer(Protocol):
    """Updates the flat global value of one fragment."""

    def step(self, arithmetic: Arithmetic, merged: Tensor, context: Context) -> Descent:
        """Compute the step for a merged pseudogradient, which may be overwritten."""

    def state_dict(self) -> dict[str, Tensor]:
        """Return the state for a checkpoint. It may share memory with the optimizer."""

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load a copy of the output of :meth:`state_dict`. An empty dict resets the optimizer."""


class RuleOptimizer:
    """The built-in :class:`FragmentOptimizer`, which takes the steps of a merge rule."""

    def __init__(self, value: Tensor, rule: Rule) -> None:
        self._value = value
        self._rule = rule
        self._momentum: Tensor | None = None

    @exact_denormals()
    def step(self, arithmetic: Arithmetic, merged: Tensor, context: Context) -> Descent:
        update = MergedUpdate(self._rule.fragment, merged, self._value, self._momentum, arithmetic)
        size = self._rule.size(update, context) if context.num_learners > 1 else None
        step = self._rule.step(update, context)
        self._momentum = update.momentum
        terms = [Term(update.delta, step.lr)]
        if step.momentum and update.momentum is not None:
            terms.append(Term(update.momentum, step.lr * step.momentum))
        return Descent(tuple(terms), size)

    def state_dict(self) -> dict[str, Tensor]:
        return {} if self._momentum is None else {_MOMENTUM: self._momentum}

    def load_state_dict(self, state: Mapping[str, Tensor]) -> None:
        """Load the momentum. Raise ``ValueError`` if ``state`` holds anything else, or does not fit the fragment."""
        found = {name: (tuple(tensor.shape), tensor.dtype) for name, tensor in state.items()}
        expected = {_MOMENTUM: (tuple(self._value.shape), self._value.dtype)}
        if state and found != expected:
            raise ValueError(f"the state of the outer optimizer must be {expected}, got {found}")
        self._momentum = new_buffer(len(self._value)).copy_(state[_MOMENTUM]) if state else None
