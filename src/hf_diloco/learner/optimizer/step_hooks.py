"""Runs code around the steps of an optimizer, and changes its learning rates for the duration of one step."""

import functools
from collections.abc import Callable, Container
from types import MethodType
from typing import Any

from torch.optim import Optimizer

from hf_diloco.learner.uncompiled import uncompiled

# These are attributes of the optimizer, because the hooks of a warm-up outlive their learner.
_SCHEDULED_RATES = "_hf_diloco_scheduled_rates"  # during a step with changed rates
_PENDING = "_hf_diloco_pending_undos"  # during a step, in the order of the changes


def change_rates(optimizer: Any, change: Callable[[Any], Any], *, exempt: Container[int] = ()) -> None:
    """Change the learning rates for one step. Several hooks may do so before the first calls :func:`restore_rates`."""
    vars(optimizer).setdefault(_SCHEDULED_RATES, [group["lr"] for group in optimizer.param_groups])
    for position, group in enumerate(optimizer.param_groups):
        # Adafactor has no rate if it computes its own.
        if group["lr"] is not None and position not in exempt:
            group["lr"] = change(group["lr"])


def scheduled_rates(optimizer: Any) -> list[Any]:
    """Return the rates that the script has set, without the changes for the current step."""
    return vars(optimizer).get(_SCHEDULED_RATES) or [group.get("lr") for group in optimizer.param_groups]


def has_changed_rates(optimizer: Any) -> bool:
    """Return whether :func:`restore_rates` has anything to undo."""
    return _SCHEDULED_RATES in vars(optimizer)


def restore_rates(optimizer: Any) -> None:
    """Undo all calls of :func:`change_rates`."""
    for group, rate in zip(optimizer.param_groups, vars(optimizer).pop(_SCHEDULED_RATES, ()), strict=False):
        group["lr"] = rate


def _nothing() -> None:
    pass


def around_steps(
    optimizer: Any,
    *,
    before: Callable[[], None] = _nothing,
    undo: Callable[[], None] = _nothing,
    after: Callable[[], None] = _nothing,
    is_innermost: bool = False,
) -> Callable[[], None]:
    """Register callbacks for every optimizer step, including skipped ones, and return a function that removes them.

    If an optimizer does not support hooks, the callbacks run in a wrapper of its ``step``. That applies to DeepSpeed
    ZeRO, and to subclasses that delegate to other optimizers without calling the constructor.

    Args:
        optimizer: The optimizer.
        before: Runs before the step.
        undo: Runs when the step ends, even if it raises an exception.
        after: Runs after ``undo``, unless the step has raised an exception.
        is_innermost: Whether no other hook may run between the callbacks. They skip the first step of a new pre hook.
    """
    if not _supports_hooks(optimizer):
        callbacks = _Callbacks(before, undo, after, pending=[])
        _wrap_step(optimizer, callbacks.surround)
        return callbacks.disable
    if _PENDING not in vars(optimizer):
        setattr(optimizer, _PENDING, [])
        undo_after_errors(optimizer, optimizer)
    callbacks = _Callbacks(before, undo, after, getattr(optimizer, _PENDING))
    if is_innermost:
        _register_innermost(optimizer, callbacks)
    else:
        optimizer.register_step_pre_hook(lambda *_: callbacks.begin())
        optimizer.register_step_post_hook(lambda *_: callbacks.end())
    return callbacks.disable


def undo_after_errors(caller: Any, optimizer: Any) -> None:
    """Run the pending ``undo`` callbacks of ``optimizer`` if ``caller.step`` raises. PyTorch skips its post hooks."""

    def guard(step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        try:
            return step(*args, **kwargs)
        except BaseException:
            for callbacks in getattr(optimizer, _PENDING, [])[::-1]:
                callbacks.undo()
            raise

    _wrap_step(caller, guard)


class _Callbacks:
    """The callbacks of one :func:`around_steps`. They run once, although ``super().step()`` repeats PyTorch's hooks."""

    def __init__(
        self, before: Callable[[], None], undo: Callable[[], None], after: Callable[[], None], pending: list[_Callbacks]
    ) -> None:
        self.is_enabled = True
        self._before, self._undo, self._after = before, undo, after
        self._pending = pending
        self._is_in_step = False

    def disable(self) -> None:
        """End the callbacks. The hooks stay, as PyTorch may be iterating over them, or `step` may be wrapped again."""
        if self._is_in_step:  # A step has raised, and its caller had bypassed `undo_after_errors`.
            self.undo()
        self.is_enabled = False
        self._before = self._undo = self._after = _nothing  # The optimizer must not keep the learner alive.

    @uncompiled
    def begin(self) -> None:
        if self.is_enabled and not self._is_in_step:
            self._is_in_step = True
            self._pending.append(self)
            self._before()

    @uncompiled
    def undo(self) -> None:
        self._is_in_step = False
        self._pending[:] = [other for other in self._pending if other is not self]
        self._undo()

    @uncompiled
    def end(self) -> None:
        if self._is_in_step:
            self.undo()
            self._after()

    def surround(self, step: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        try:
            self.begin()
            result = step(*args, **kwargs)
        except BaseException:
            self.undo()
            raise
        self.end()
        return result


def _wrap_step(optimizer: Any, wrapper: Callable[..., Any]) -> None:
    step = optimizer.step

    @functools.wraps(getattr(step, "__func__", step))  # a scheduler looks for its mark on the method
    def wrapped(_: Any, *args: Any, **kwargs: Any) -> Any:
        return wrapper(step, *args, **kwargs)

    optimizer.step = MethodType(wrapped, optimizer)


def _register_innermost(optimizer: Any, callbacks: _Callbacks) -> None:
    """Register the last pre hook and the first post hook. PyTorch has no argument for the order of these hooks."""

    def run_if_last(*_: Any) -> None:
        if next(reversed(pre_hooks)) == pre_hook.id:
            callbacks.begin()

    def run_and_reorder(*_: Any) -> None:
        callbacks.end()
        if callbacks.is_enabled:  # The hook of a closed learner must not displace that of the next one.
            pre_hooks.move_to_end(pre_hook.id)

    pre_hook = optimizer.register_step_pre_hook(run_if_last)
    pre_hooks = pre_hook.hooks_dict_ref()
    post_hook = optimizer.register_step_post_hook(run_and_reorder)
    post_hook.hooks_dict_ref().move_to_end(post_hook.id, last=False)


def _supports_hooks(optimizer: Any) -> bool:
    try:
        optimizer.register_step_pre_hook(lambda *_: None).remove()
    except AttributeError:
        return False
    return isinstance(optimizer, Optimizer)
