"""Records how a script calls its prepared models for a batch, and answers the same calls in an empty step.

A call gets a recorded output only if its arguments are equal to the recorded ones. Any other call runs the model
without gradients. Neither output has a graph, so an empty step needs no backward pass and no memory for one.
"""

from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from accelerate import Accelerator
from accelerate.utils import DistributedType
from torch import Tensor, nn

from hf_diloco.core.module_hooks import uncopied
from hf_diloco.integrations.loop.empty_steps.random_state import RandomState
from hf_diloco.integrations.loop.empty_steps.values import are_equal, cloned, map_tensors, tensors_of
from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.learner.uncompiled import uncompiled

# This bounds the memory of a script that calls its model in a loop of its own.
_MAX_CALLS = 8
# The hooks of these packages only serve the forward pass that they surround.
_LIBRARIES = ("torch", "accelerate", "deepspeed", "transformers", "peft", "diffusers", "hf_diloco")


class _Call(NamedTuple):
    model: nn.Module
    is_training: bool
    arguments: Any
    output: Any
    random_state: RandomState | None  # after the call. Compiled code cannot read it.


class ModelCalls:
    """Follows the calls with gradients. All ranks must use it in the same way.

    Args:
        accelerator: The script's accelerator.
        gather: Returns a small value of each rank.
        hooks: Closing these removes the hooks from the models.

    Attributes:
        is_recording: Whether the calls are kept. That holds their outputs until the next batch.
        is_in_backward: Whether ``accelerator.backward`` is running.
        needs_graph: Whether the script has differentiated an output in another way, as a gradient penalty does.
        has_answered: Whether :meth:`answer` has returned an output without a graph.
    """

    def __init__(self, accelerator: Accelerator, gather: Callable[[Any], list[Any]], hooks: Hooks) -> None:
        self.is_recording = self.is_in_backward = self.needs_graph = self.has_answered = False
        self._models: list[nn.Module] = list(dict.fromkeys(accelerator._models))
        self._device = accelerator.device
        self._is_sharded = accelerator.distributed_type in (DistributedType.FSDP, DistributedType.DEEPSPEED)
        self._gather = gather
        self._calls: list[_Call] = []
        self._compiled_calls: tuple[Any, ...] | None = None  # nested, because Dynamo would recompile as a list grows
        self._is_compiled = self._may_answer = False
        self._unanswered: list[_Call] = []
        for model in self._models:
            hooks.callback(uncopied(model.register_forward_hook(self._after_call, with_kwargs=True)).remove)

    def forget(self) -> None:
        """Release the recorded calls."""
        self._calls = []
        self._compiled_calls = None

    def keep(self) -> None:
        """Prepare the recorded calls for :meth:`answer`. Call this after the step, when the activations are freed."""
        compiled = []
        while self._compiled_calls is not None:
            model, is_training, arguments, output, self._compiled_calls = self._compiled_calls
            compiled.append(_Call(model, is_training, arguments, output, random_state=None))
        self._is_compiled = bool(compiled)
        calls = [*self._calls, *reversed(compiled)][:_MAX_CALLS]
        self._may_answer = not any(map(_has_own_hooks, self._models))  # They may collect outputs for the loss.
        if not self._may_answer:
            calls = []
        # A later call, such as an evaluation, overwrites the outputs of a CUDA graph.
        self._calls = [call._replace(arguments=cloned(call.arguments), output=cloned(call.output)) for call in calls]

    def answer(self, hooks: Hooks) -> None:
        """Replace the models' forward passes for one batch, until ``hooks`` is closed."""
        self.has_answered = False
        self._unanswered = list(self._calls)
        if self._is_compiled:  # Otherwise, the script's function would be compiled again.
            hooks.enter_context(torch.compiler.set_stance("force_eager"))
        for model in self._models:
            hooks.callback(_Forward(model, partial(self._forward, model)).remove)

    def _forward(self, model: nn.Module, forward: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not torch.is_grad_enabled():
            return forward(*args, **kwargs)
        self.has_answered = True
        call = self._take(model, (args, kwargs))
        if call is None:
            return self._compute(model, forward, args, kwargs)
        if call.random_state is not None:
            call.random_state.restore()
        return cloned(call.output)

    def _compute(self, model: nn.Module, forward: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Run the model, and keep the result. A script that prefetches makes the same call a few steps later."""
        arguments = cloned((args, kwargs))
        with torch.no_grad():
            output = forward(*args, **kwargs)
        if self._may_answer and len(self._calls) < _MAX_CALLS:
            self._calls.append(_Call(model, model.training, arguments, cloned(output), RandomState.read(self._device)))
        return output

    def _take(self, model: nn.Module, arguments: Any) -> _Call | None:
        found = None
        for index, call in enumerate(self._unanswered):
            if call.model is model and call.is_training == model.training and are_equal(call.arguments, arguments):
                found = self._unanswered.pop(index)
                break
        # The forward pass of a sharded model needs all ranks.
        return None if self._is_sharded and not all(self._gather(found is not None)) else found

    def _after_call(self, model: nn.Module, args: Any, kwargs: Any, output: Any) -> None:
        if not torch.is_grad_enabled():
            return
        if not torch.compiler.is_compiling():
            self._record(model, (args, kwargs), output)
        elif self.is_recording:
            self._compiled_calls = (model, model.training, (args, kwargs), output, self._compiled_calls)

    @uncompiled
    def _record(self, model: nn.Module, arguments: Any, output: Any) -> None:
        for tensor in tensors_of(output):
            if not tensor.is_leaf:
                tensor.register_hook(self._after_gradient)  # type: ignore[no-untyped-call]
        if self.is_recording and len(self._calls) < _MAX_CALLS:
            arguments, output = map_tensors(_detached, (arguments, output))
            self._calls.append(_Call(model, model.training, arguments, output, RandomState.read(self._device)))

    def _after_gradient(self, _: Tensor) -> None:
        self.needs_graph |= not self.is_in_backward


class _Forward:
    """Replaces the ``forward`` method of one module. A copy or a pickle of that module gets the original."""

    def __init__(self, module: nn.Module, replacement: Callable[..., Any]) -> None:
        self.__wrapped__ = module.forward
        self._module = module
        self._replacement = replacement
        self._previous = vars(module).get("forward")
        vars(module)["forward"] = self

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        return self._replacement(self.__wrapped__, *args, **kwargs)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self.__wrapped__,)

    def remove(self) -> None:
        self._replacement = lambda forward, *args, **kwargs: forward(*args, **kwargs)
        attributes = vars(self._module)
        if attributes.get("forward") is not self:  # The script has wrapped or unwrapped the model meanwhile.
            return
        if self._previous is None:
            del attributes["forward"]
        else:
            attributes["forward"] = self._previous


def _detached(tensor: Tensor) -> Tensor:
    """Copy only scalars, because a script may divide its loss in place."""
    return tensor.detach() if tensor.dim() else tensor.detach().clone()


def _has_own_hooks(model: nn.Module) -> bool:
    """Return whether the script has a hook on a part of the model."""
    parts = (part for part in model.modules() if part is not model)
    hooks = (hook for part in parts for hook in (*part._forward_hooks.values(), *part._forward_pre_hooks.values()))
    packages = (str(getattr(getattr(hook, "func", hook), "__module__", "")).partition(".")[0] for hook in hooks)
    return any(package not in _LIBRARIES for package in packages)
