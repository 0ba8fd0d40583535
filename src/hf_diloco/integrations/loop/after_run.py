"""Lets a script finish its loop after the run has ended, without changing the model.

The run can end before the script does, for example because a restarted script counts its epochs from 0 again. In
each remaining epoch of the script, the dataloader then yields batches for only one step, and hf-diloco discards the
gradients of that step. The script thus reaches its end quickly, with the final global model. A loop such as
`while step < max_steps` may start many more epochs than the run had. From the third extra epoch on, each epoch has
twice as many discarded steps as the one before, so that the loop needs few epochs to reach its step count.

The script first takes the steps that its count lacks, as empty steps. See :mod:`.empty_steps`.

A learner that joins at the very end has most of them left. If the learners of `hf-diloco launch` share their
directories, such a learner exits as soon as another one has saved the result and completed the script.

All of this concerns the run's optimizer. A pass in which it takes no step is complete, and so is a later stage that
trains with another optimizer.
"""

import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

from accelerate.utils import DistributedType, broadcast_object_list

from hf_diloco.integrations.loop.loaders import OwnBatches, set_pass_length
from hf_diloco.integrations.loop.session import LoopSetup
from hf_diloco.integrations.shared.membership import inner_optimizer
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.integrations.shared.saving.saves import shares_directory
from hf_diloco.integrations.shared.setup.refusals import say, say_once
from hf_diloco.learner.optimizer.joint import members_of
from hf_diloco.learner.optimizer.step_hooks import around_steps
from hf_diloco.processes.save_markers import SaveMarkers
from hf_diloco.protocol.learner.step_budget import StepBudget

_MAX_IDLE_SECONDS = 20.0  # a script whose remaining steps take less time runs to its end


class AfterRun:
    """Supplies batches for the epochs that a script has left after the run ends, and discards their gradients.

    A script counts its own steps and epochs, so a restarted script may still be looping when the run ends. An empty
    dataloader would cause a division by zero in ``total_loss / num_batches``, or an endless ``while step < max_steps``.
    """

    def __init__(self, setup: LoopSetup, hooks: Hooks, run_key: str = "") -> None:
        self.has_saved = False  # the final global model
        self.has_later_stage = False
        self.inner = inner_optimizer(setup.optimizer)
        self._setup = setup
        self._run_key = run_key
        marker = os.environ.get("HF_DILOCO_SAVED_MARKER")
        self._markers = SaveMarkers(Path(marker)) if marker and run_key and shares_directory() else None
        self._last_step_at: float | None = None
        self._step_seconds = math.inf  # of the fastest step, because others include evaluations
        self._has_announced_steps = False
        self._buffers = [(buffer, buffer.clone()) for buffer in setup.model.buffers()]
        self._is_deepspeed = setup.accelerator.distributed_type == DistributedType.DEEPSPEED
        for member in members_of(self.inner):
            if hasattr(member, "register_step_pre_hook") and not self._is_deepspeed:
                hooks.callback(around_steps(member, before=self._drop_gradients))

    def batches(self, own_batches: OwnBatches, budget: StepBudget, num_extra_passes: int) -> Iterator[Any]:
        """Yield the batches for one optimizer step, or exponentially more if the script keeps starting new epochs."""
        num_batches = int(self._setup.accelerator.gradient_accumulation_steps) << min(max(num_extra_passes - 2, 0), 30)
        with suppress(TypeError):  # a stream has no length
            set_pass_length(self._setup.dataloader, min(num_batches, len(self._setup.dataloader)))
        num_taken = budget.num_taken
        for number, batch in enumerate(own_batches(), 1):
            yield batch
            if number < num_batches:
                continue
            if budget.num_taken > num_taken and not self.has_later_stage:
                set_pass_length(self._setup.dataloader, number)
                self._setup.dataloader.end()
                return
            set_pass_length(self._setup.dataloader, None)

    def backward(self, backward: Callable[[], Any]) -> Any:
        """Run a backward pass, then restore buffers that the forward pass changed, such as BatchNorm statistics."""
        if self.has_later_stage:
            return backward()
        say_once("the run has ended, so the remaining steps of this loop do not change the model.")
        result = None if self._is_deepspeed else backward()  # DeepSpeed updates the model in its backward pass
        self.restore_buffers()
        return result

    def after_extra_step(self, num_steps_left: int) -> None:
        """Exit if a loop that counts its steps is far from done, and the result is saved. Call this on all ranks."""
        previous, self._last_step_at = self._last_step_at, time.monotonic()
        if previous is None or num_steps_left <= 0:
            return
        self._step_seconds = min(self._step_seconds, self._last_step_at - previous)
        is_slow = self._setup.accelerator.is_main_process and num_steps_left * self._step_seconds > _MAX_IDLE_SECONDS
        if is_slow and not self._has_announced_steps:
            self._has_announced_steps = True
            duration = timedelta(seconds=round(num_steps_left * self._step_seconds))
            say(
                f"this loop has up to {num_steps_left:,} steps left, which take about {duration}. The model is already "
                "saved in RUN_DIR/model. To avoid such steps after a restart, resume from a checkpoint."
            )
        (exits,) = broadcast_object_list([is_slow and self._is_result_saved()])
        if exits:
            say("this learner skips the rest of the script, because another one has completed it and saved the result.")
            raise SystemExit(0)

    def after_script(self) -> None:
        """Tell the other learners if this script, which has ended without an error, has saved the result."""
        if self._markers is not None and self.has_saved:
            self._markers.mark_saved(self._run_key)

    def leave_save_to_others(self, problem: str) -> bool:
        """Return whether the launcher will check that another learner has made the save that this one has missed."""
        if self._markers is not None:
            self._markers.mark_missed(self._run_key, problem)
        return self._markers is not None

    def _is_result_saved(self) -> bool:
        return self._markers is not None and self._markers.is_saved(self._run_key)

    def restore_buffers(self) -> None:
        """Undo what a forward pass has changed, such as BatchNorm statistics."""
        for buffer, value in self._buffers:
            buffer.data.copy_(value)

    def _drop_gradients(self) -> None:
        if self.has_later_stage:
            return
        self.restore_buffers()
        for group in self.inner.param_groups:
            for parameter in group["params"]:
                parameter.grad = None
