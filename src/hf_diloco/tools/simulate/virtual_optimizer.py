"""Exchanges the optimizer summary of a learner in virtual time, with the arithmetic and the messages of a real one."""

import math
from collections.abc import Mapping

from torch import Tensor

from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY
from hf_diloco.learner.exchange import Exchange
from hf_diloco.learner.model.gathering import Gathering
from hf_diloco.learner.model.stored import WholeTensor
from hf_diloco.learner.optimizer.state import OptimizerState
from hf_diloco.learner.ranks.agreement import OneRank
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.learner.auxiliary_budget import is_check_due
from hf_diloco.protocol.schedule import Schedule


class VirtualOptimizer:
    """The ``optimizers`` of a simulated model during one process. A model without any sends and receives nothing."""

    def __init__(self, learner_id: int, model: object, exchange: Exchange, step_examples: int) -> None:
        optimizers = getattr(model, "optimizers", [])
        weights = getattr(model, "weights", {}) if optimizers else {}
        gathering = Gathering(None)
        tensors = {name: WholeTensor(weight, gathering) for name, weight in weights.items()}
        self._state = OptimizerState(learner_id, optimizers, tensors, OneRank(), gathering)
        self._state.step_examples = step_examples
        self._max_norm = getattr(model, "max_gradient_norm", math.inf)
        self._exchange = exchange
        self._learner = exchange.state
        if self._state.num_bytes:
            self._learner.fetch.begin(ms.NeedAuxiliary(digests=((OPTIMIZER_SUMMARY, ""),)))
            exchange.set_names_to_reset([OPTIMIZER_SUMMARY])

    def begin(self) -> None:
        """Prepare the first step."""
        summary = self._learner.fetch.take_values().get(OPTIMIZER_SUMMARY)
        if self._learner.started_at:
            self._state.begin_midway(summary)

    def step(self, schedule: Schedule) -> None:
        """Follow the step that the exchange has just recorded."""
        learner, num_bytes = self._learner, self._state.num_bytes
        assert learner.welcome is not None
        self._state.step(schedule, self._max_norm)
        learner.has_new_optimizer = self._state.is_new
        learner.found_summary_inflated = self._state.found_summary_inflated
        is_due = num_bytes and is_check_due(learner.counters.num_ended_steps, learner.welcome.sync_every)
        if is_due and self._exchange.choose_auxiliary({OPTIMIZER_SUMMARY: num_bytes}):
            self._exchange.hold_auxiliary(self._read().copy)

    def reset(self, auxiliary: Mapping[str, Tensor]) -> None:
        """Follow a reset to the run's state."""
        self._state.reset(auxiliary.get(OPTIMIZER_SUMMARY))

    def hold_last(self) -> None:
        """Keep the summary after the last step, for the departure to send."""
        if values := self._read():
            self._exchange.hold_auxiliary(values.copy, is_last=True)

    def _read(self) -> dict[str, Tensor]:
        summary = self._state.start_reading()()
        return {} if summary is None else {OPTIMIZER_SUMMARY: summary}
