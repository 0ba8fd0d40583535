"""Shows a script its latest training step again, and leaves out the update.

The script gets the same batch, random numbers, outputs and gradients, so what it logs stays plausible. If it needs the
graph of its outputs, or has not called a prepared model, its passes are computed, and only the update is left out.

A script that prefetches takes its empty step on the oldest batch in its queue, and receives that batch again.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

from accelerate.utils import DistributedType
from torch import Tensor

from hf_diloco.integrations.loop.empty_steps.model_calls import ModelCalls
from hf_diloco.integrations.loop.empty_steps.random_state import RandomState
from hf_diloco.integrations.loop.empty_steps.values import cloned
from hf_diloco.integrations.loop.session import LoopSession
from hf_diloco.integrations.shared.membership import inner_optimizer
from hf_diloco.integrations.shared.overrides import Hooks, temporarily
from hf_diloco.learner.uncompiled import uncompiled


class EmptySteps:
    """Records the steps of a loop, and repeats the latest one. All ranks must use it in the same way.

    Args:
        session: The connection to the run.
        optimizers: The prepared optimizers, each of which takes one step in an update.
        hooks: Closing these removes all hooks.

    Attributes:
        is_needed: Whether steps are recorded, because the loop may lag.
        is_active: Whether the script is within an empty step.
    """

    def __init__(self, session: LoopSession, optimizers: list[Any], hooks: Hooks) -> None:
        self.is_needed = self.is_active = False
        self._has_update = False  # The latest batch was recorded, and has led to an update.
        self._session = session
        self._accelerator = accelerator = session.setup.accelerator
        self._optimizers = optimizers
        self._hooks = hooks.enter_context(Hooks())
        self._calls = ModelCalls(accelerator, session.member.data.gather, self._hooks)
        self._batches: deque[Any] = deque(maxlen=1)  # those that the script holds, or else the latest one
        self._random_state: RandomState | None = None  # when the script received the latest
        self._gradients: list[tuple[Tensor, Tensor]] = []
        self._norm: Any = None
        self._uses_backward = False
        self._num_stepped = 0
        self._step_hooks = Hooks()
        self._batch_hooks = Hooks()
        self._hooks.callback(self.end)
        self._hooks.override(accelerator, "clip_grad_norm_", self._clip)

    @property
    def can_repeat(self) -> bool:
        """Whether the script has just completed an update, and the batches that it needs again were recorded."""
        return self._has_update and len(self._batches) == self._batches.maxlen

    def hold_batches(self, num_held: int) -> None:
        """Record that the script has fetched this many batches beyond the one that it trains."""
        self._batches = deque(self._batches, maxlen=max(num_held, 1))

    def record_batch(self, batch: Any) -> None:
        """Record a new batch, just before the script receives it."""
        self._forget_step()
        self._calls.is_recording = self.is_needed
        if self.is_needed:
            self._batches.append(cloned(batch))
            self._random_state = RandomState.read(self._accelerator.device)

    def release(self) -> None:
        """Free the memory of the recorded step."""
        self._batches.clear()
        self._forget_step()

    def _forget_step(self) -> None:
        self._calls.is_recording = self._has_update = False
        self._calls.forget()
        self._gradients = []

    def close(self) -> None:
        """Remove the hooks, because the script has no step left."""
        self.release()
        self._hooks.close()

    def begin(self) -> None:
        """Leave out the update that the next batches lead to."""
        accelerator, member = self._accelerator, self._session.member
        self.is_active = True
        self._num_stepped = 0
        self._step_hooks.enter_context(member.token_counter.paused())
        self._step_hooks.callback(member.division.stop_watching)
        if self.can_repeat:  # The next real step must draw new random numbers.
            self._step_hooks.callback(RandomState.read(accelerator.device).restore)
        if self._session.observed.is_divided:  # One batch is enough.
            accelerator.step = int(accelerator.gradient_accumulation_steps) - 1

    def repeat_batch(self) -> Any:
        """Return the recorded batch, and prepare what the script computes from it."""
        assert self.can_repeat
        assert self._random_state is not None
        self._batch_hooks.close()
        self._random_state.restore()
        if self._uses_backward and not self._calls.needs_graph:
            self._calls.answer(self._batch_hooks)
        self._batches.rotate(-1)
        return cloned(self._batches[-1])

    def end(self) -> None:
        """End an empty step, also if the script has not completed it."""
        self._close()
        if self.is_active:
            self.is_active = False
            for parameter in self._parameters():
                parameter.grad = None

    def backward(self, backward: Callable[[Any], Any], loss: Any) -> Any:
        """Run or skip the backward pass of any step. The session may differentiate the loss too, to measure it."""
        self._uses_backward = True
        # DeepSpeed updates the model in its backward pass.
        is_deepspeed = self._accelerator.distributed_type == DistributedType.DEEPSPEED
        if self.is_active and (self._calls.has_answered or is_deepspeed):
            return self._show_gradients()
        with temporarily(self._calls, "is_in_backward", True):
            return backward(loss if self.is_active else self._session.scaled(loss))

    @uncompiled
    def record_update(self, *, may_be_skipped: bool = True) -> None:
        """Record that the script has taken its last optimizer step of an update, whether that was skipped or not."""
        if not self._calls.is_recording:
            return
        self._calls.is_recording = False
        self._calls.keep()
        self._has_update = not (may_be_skipped and any(one.step_was_skipped for one in self._optimizers))
        if self._accelerator.distributed_type != DistributedType.FSDP:  # FSDP manages the memory of its gradients.
            self._gradients = [(one, one.grad) for one in self._parameters() if one.grad is not None]

    @uncompiled
    def skip_optimizer_step(self) -> bool:
        """Record a call of an optimizer's ``step`` in an empty step, and return whether it has completed that step."""
        self._num_stepped += bool(self._accelerator.sync_gradients)
        if self._num_stepped < len(self._optimizers):
            return False
        self._close()
        self.is_active = False
        for optimizer in self._optimizers:  # Otherwise a scheduler may warn that it steps before the optimizer.
            inner_optimizer(optimizer)._opt_called = True
        if (scaler := self._accelerator.scaler) is not None:  # The script may have unscaled the gradients.
            scaler.update(scaler.get_scale())
        if self._session.accumulation is not None:
            self._session.accumulation.after_empty_step()
        self._session.budget.num_taken += 1
        self.record_update(may_be_skipped=False)
        return True

    def _close(self) -> None:
        self._calls.has_answered = False
        self._batch_hooks.close()
        self._step_hooks.close()

    def _parameters(self) -> list[Tensor]:
        return [one for optimizer in self._optimizers for group in optimizer.param_groups for one in group["params"]]

    @uncompiled
    def _show_gradients(self) -> None:
        for parameter, gradient in self._gradients:
            parameter.grad = gradient

    def _clip(self, clip: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self.is_active or self._norm is None:
            self._norm = clip(*args, **kwargs)
        return self._norm
