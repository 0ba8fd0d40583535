"""Starts the inner optimizer of a process that joins mid-run, and summarizes it for the processes that follow.

An optimizer creates its state in its first step. A process without state therefore always begins with the warm-up, and
the run's summary replaces that after one step. Only then does the host wait for the device, to measure the gradient.
If the summary does not fit that gradient, the warm-up continues. One batch may be unusual, so each step checks again.
"""

import contextlib
import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Adam, AdamW

from hf_diloco.algorithm.batch_scaling import raised_beta
from hf_diloco.algorithm.gradient_scale import GradientConditions
from hf_diloco.algorithm.optimizer_summary import OptimizerSummary, UnusableSummaryError
from hf_diloco.learner.model.adam_state import AdamGroup
from hf_diloco.learner.model.gathering import Gathering
from hf_diloco.learner.model.second_moments import SecondMoments
from hf_diloco.learner.model.stored import Stored
from hf_diloco.learner.model.subclasses import is_finite
from hf_diloco.learner.optimizer.second_beta import restart_rescaling, resume_rescaling
from hf_diloco.learner.optimizer.warm_up import MOST_STEPS, exempt_from_warm_up, has_optimizer_state, warm_up
from hf_diloco.learner.optimizer.weight_decay import can_correct_zero_clipping, is_muon_group, parts_of
from hf_diloco.learner.ranks.agreement import Ranks
from hf_diloco.protocol.schedule import Schedule

logger = logging.getLogger(__name__)


class OptimizerState:
    """The state of a learner's inner optimizers. All ranks must call its methods together.

    Args:
        learner_id: The id of the learner.
        optimizers: The inner optimizers, of any kind.
        tensors: The trainable parameters.
        ranks: The ranks of this learner.
        gathering: Collects their parts of a sharded state.

    Attributes:
        is_new: Whether the optimizers have started mid-run with neither their own state nor a summary.
        found_summary_inflated: Whether they are new because the summary was far above their gradients.
        origin: A message that says how they have started mid-run, or an empty string.
        num_bytes: The size of a summary, or 0 if these optimizers have none.
        step_examples: The examples of a whole step of the script, or 0 if unknown. Only rank 0 needs it.
    """

    def __init__(
        self,
        learner_id: int,
        optimizers: Sequence[Any],
        tensors: Mapping[str, Stored],
        ranks: Ranks,
        gathering: Gathering,
    ) -> None:
        self._learner_id = learner_id
        self._optimizers = optimizers
        self._ranks = ranks
        self._parts = [part for optimizer in optimizers for part in parts_of(optimizer)]
        self._groups = [group for part in self._parts for group in _adam_groups(part)]
        self._moments = SecondMoments(tensors, self._groups, gathering)
        self._beta2 = max((float(group.options["betas"][1]) for group in self._groups), default=0.0)
        self.num_bytes = self._moments.layout.num_bytes if self._moments.layout.shapes else 0
        self.is_new = False
        self.found_summary_inflated = False
        self.origin = ""
        self.step_examples = 0
        self._conditions = GradientConditions()
        self._num_steps = self._num_inherited_steps = 0
        self._offered: Tensor | None = None
        self._pending: OptimizerSummary | None = None

    def compare_ranks(self) -> None:
        """Do without summaries if the ranks optimize different parameters. This call blocks."""
        digest = self._moments.layout.digest
        if self._ranks.any(self._ranks.share(digest) != digest):
            self.num_bytes = 0

    def begin_midway(self, offered: Tensor | None, global_step: int = 0) -> None:
        """Keep restored state, or else start from the run's summary, or else warm up."""
        self._offered = offered
        if self._ranks.any(any(map(has_optimizer_state, [*self._optimizers, *self._parts]))):
            self._set_origin("resuming with the restored optimizer state")
        else:
            self.begin_empty(global_step)

    def begin_empty(self, global_step: int = 0) -> None:
        """Start optimizers that have no state, or whose restored state was discarded before the first step."""
        self.is_new = True
        if not self._optimizers:
            return
        for optimizer in self._optimizers:
            restart_rescaling(optimizer)
        num_steps = max(warm_up(optimizer, global_step) for optimizer in self._optimizers)
        try:
            self._pending = self._decode_offered()
        except UnusableSummaryError as problem:
            self._set_origin(
                f"its optimizer has no state: the learning rate is warmed up over {num_steps} steps, because the run's "
                f"optimizer summary {problem}"
            )
        else:
            self._set_origin(f"its optimizer starts from the run's summary of {self._pending.num_steps} steps")

    def _set_origin(self, text: str) -> None:
        self.origin = f"[learner {self._learner_id}] {text}"
        logger.info("%s", self.origin)

    def reset(self, offered: Tensor | None) -> None:
        """Replace Adam's state with the run's summary after a reset, if the discarded steps have spoiled it.

        Sound state stays. Without its momentum, a diverging learner would pass the syncer's trial after the reset.
        State that no summary replaces is dropped if it is not finite.
        """
        self._offered = offered
        with contextlib.suppress(UnusableSummaryError):
            summary = self._decode_offered()
            read = self._moments.start_reading(self._conditions)
            if self._ranks.any(self._ranks.rank == 0 and read().is_spoiled(summary)):
                self._moments.clear()
                self._num_steps = self._num_inherited_steps = 0
                self.begin_empty()
        for optimizer in self._parts:
            _forget_broken_state(optimizer)
        for optimizer in self._optimizers:
            restart_rescaling(optimizer)

    def _decode_offered(self) -> OptimizerSummary:
        if not self.num_bytes:
            raise UnusableSummaryError("does not support this optimizer")
        if self._offered is None:
            raise UnusableSummaryError("does not exist yet")
        return OptimizerSummary.decode(self._moments.layout, self._offered)

    def step(self, schedule: Schedule, max_norm: float) -> None:
        """Record an optimizer step that followed ``schedule``, and whose gradient was clipped to ``max_norm``."""
        if not self.num_bytes:
            return
        self._num_steps += 1
        latest = self._conditions_of(schedule, max_norm)
        beta2 = raised_beta(self._beta2, schedule.memory_factor)
        weight = (1 - beta2) / (1 - beta2 ** (self._num_inherited_steps + self._num_steps))
        self._conditions = latest if self._num_steps == 1 else self._conditions.followed_by(latest, weight)
        if self._pending is not None:
            self._adopt(self._pending)

    def _conditions_of(self, schedule: Schedule, max_norm: float) -> GradientConditions:
        batch_size = schedule.batch_share * (self.step_examples or self._ranks.size)
        num_together = schedule.num_clipped_together
        # ZeRO clips inside its own step, by its own limit.
        zero_limit = getattr(self._optimizers[0], "clip_grad", None)
        if isinstance(zero_limit, int | float):
            max_norm = zero_limit if zero_limit > 0 else math.inf
            num_together = num_together if can_correct_zero_clipping(self._optimizers[0]) else 1
        return GradientConditions(batch_size, max_norm * math.sqrt(num_together))

    def _adopt(self, summary: OptimizerSummary) -> None:
        """Write the summary into the state, if the optimizer has taken a step and the summary fits its gradients."""
        read = self._moments.start_reading(self._conditions)
        decision = None
        if self._ranks.rank == 0:
            own = read()
            misfits = summary.is_inflated_for(own), summary.is_foreign_to(own)
            decision = json.dumps([summary.scale_for(own), own.num_steps, *misfits]).encode()
        scale, num_own_steps, is_inflated, is_foreign = json.loads(self._ranks.share(decision))
        self.found_summary_inflated = is_inflated and num_own_steps > 0
        if num_own_steps and not (is_inflated or is_foreign):
            logger.debug("[learner %d] the optimizer summary is multiplied by %.3g", self._learner_id, scale)
            self._moments.prepend(summary, scale, num_own_steps)
            for optimizer in self._optimizers:
                exempt_from_warm_up(optimizer, [group.options for group in self._groups])
                resume_rescaling(optimizer)
            self._num_inherited_steps = summary.num_steps
            self._pending, self.is_new = None, False
        elif self._num_steps >= MOST_STEPS:
            misfit = "is far above its own gradients" if is_inflated else "describes other data"
            problem = misfit if num_own_steps else "needs state that the optimizer has not created"
            self._set_origin(f"its optimizer was warmed up instead, because the run's summary {problem}")
            self._pending = None

    def start_reading(self) -> Callable[[], Tensor | None]:
        """Start to summarize the state without waiting. Rank 0 must call the result once, and the others must not.

        The result returns the encoded summary, or None if the state is empty, not finite or still to be replaced.
        """
        if not (self.num_bytes and self._num_steps) or self._pending is not None:
            return lambda: None
        read = self._moments.start_reading(self._conditions)

        def finish() -> Tensor | None:
            try:
                return read().encode()
            except UnusableSummaryError as problem:
                logger.debug("[learner %d] its optimizer summary %s", self._learner_id, problem)
                return None

        return finish


def _forget_broken_state(optimizer: Any) -> None:
    """Delete optimizer state that contains NaN or inf, so that it does not corrupt the restored model.

    The next step creates the tensors and the count again. Other entries may be settings, such as Muon's ``use_muon``.
    """
    state = getattr(optimizer, "state", {})
    for parameter, entries in list(state.items()):
        if any(torch.is_tensor(value) and not is_finite(value) for value in entries.values()):
            del state[parameter]
            if kept := {key: value for key, value in entries.items() if key != "step" and not torch.is_tensor(value)}:
                state[parameter] = kept


def _adam_groups(optimizer: Any) -> Iterator[AdamGroup]:
    """Yield the groups that plain Adam trains. Variants use the same names for state with another meaning."""
    kind = type(optimizer)
    is_deepspeed_adam = kind.__module__.startswith("deepspeed.") and kind.__name__ in ("FusedAdam", "DeepSpeedCPUAdam")
    is_adam = isinstance(optimizer, Adam | AdamW) or is_deepspeed_adam
    groups = getattr(optimizer, "param_groups", ())
    if hasattr(optimizer, "state") and (is_adam or any(map(is_muon_group, groups))):
        for position, group in enumerate(groups):
            if "betas" in group and not is_muon_group(group):
                yield AdamGroup(optimizer, position)
