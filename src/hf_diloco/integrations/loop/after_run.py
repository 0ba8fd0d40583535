"""Lets a script finish its loop after the run has ended, without changing the model.

The run can end before the script does, for example because a restarted script counts its epochs from 0 again. In
each remaining epoch of the script, the dataloader then yields batches for only one step, and hf-diloco discards the
gradients of that step. The script thus reaches its end quickly, with the final global model. A loop such as
`while step < max_steps` may start many more epochs than the run had. From the third extra epoch on, each epoch has
twice as many discarded steps as the one before, so that the loop needs few epochs to reach its step count.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from itertools import islice
from typing import Any

from accelerate.utils import DistributedType

from hf_diloco.integrations.loop.loaders import OwnBatches, set_pass_length
from hf_diloco.integrations.loop.session import LoopSetup
from hf_diloco.integrations.shared.membership import inner_optimizer
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.integrations.shared.refusals import say_once


class AfterRun:
    """Supplies batches for the epochs that a script has left after the run ends, and discards their gradients.

    A script counts its own steps and epochs, so a restarted script may still be looping when the run ends. An empty
    dataloader would cause a division by zero in ``total_loss / num_batches``, or an endless ``while step < max_steps``.
    """

    def __init__(self, setup: LoopSetup, hooks: Hooks) -> None:
        self.inner = inner_optimizer(setup.optimizer)
        self._setup = setup
        self._buffers = [(buffer, buffer.clone()) for buffer in setup.model.buffers()]
        self._is_deepspeed = setup.accelerator.distributed_type == DistributedType.DEEPSPEED
        if hasattr(self.inner, "register_step_pre_hook") and not self._is_deepspeed:
            hooks.callback(self.inner.register_step_pre_hook(self._drop_gradients).remove)

    def batches(self, own_batches: OwnBatches, num_extra_passes: int) -> Iterator[Any]:
        """Yield the batches for one optimizer step, or exponentially more if the script keeps starting new epochs."""
        num_batches = self._setup.accelerator.gradient_accumulation_steps << min(max(num_extra_passes - 2, 0), 30)
        with suppress(TypeError):  # a stream has no length
            set_pass_length(self._setup.dataloader, min(num_batches, len(self._setup.dataloader)))
        yield from islice(own_batches(), num_batches)
        self._setup.dataloader.end()

    def backward(self, backward: Callable[[], Any]) -> Any:
        """Run a backward pass, then restore buffers that the forward pass changed, such as BatchNorm statistics."""
        say_once("the run has ended, so the remaining steps of this loop do not change the model.")
        result = None if self._is_deepspeed else backward()  # DeepSpeed updates the model in its backward pass
        self._restore_buffers()
        return result

    def _restore_buffers(self) -> None:
        for buffer, value in self._buffers:
            buffer.data.copy_(value)

    def _drop_gradients(self, *_: object) -> None:
        self._restore_buffers()
        for group in self.inner.param_groups:
            for parameter in group["params"]:
                parameter.grad = None
