"""Synchronizes learning rate schedulers with the global step."""

import copy
import inspect
import warnings
from collections.abc import Iterator
from numbers import Integral
from typing import Any

from accelerate.scheduler import AcceleratedScheduler
from accelerate.state import AcceleratorState
from accelerate.utils.deepspeed import DeepSpeedSchedulerWrapper
from torch import Tensor
from torch.optim.lr_scheduler import ChainedScheduler, CyclicLR, LambdaLR, LRScheduler, OneCycleLR, ReduceLROnPlateau

from hf_diloco.core.scalars import plain
from hf_diloco.errors import DiLoCoWarning, UnsupportedError
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE

_CLOSED_FORM = (LambdaLR, OneCycleLR, CyclicLR)  # functions of the step alone, like most of Trainer's schedules
_SCHEDULED = ("lr", "momentum", "betas")  # in parameter groups


class ScheduleFollower:
    """Keeps a scheduler synchronized with the global step, even though the loop also calls ``scheduler.step()``.

    Most PyTorch schedulers compute each learning rate from the previous one, so they cannot be rewound. If the global
    step has not advanced, the extra ``scheduler.step()`` call is undone by restoring a snapshot of the scheduler state.
    """

    def __init__(self, scheduler: Any) -> None:
        self._scheduler = scheduler
        self._states: list[tuple[Any, dict[str, Any]]] = []
        self._groups: list[dict[str, Any]] = []

    def follow(self, step: int) -> None:
        """Set the scheduler to ``step``. If it was already past ``step``, it is paused until the run catches up."""
        scheduler, steps_per_update = unwrap(self._scheduler)
        if self._states and (num_steps(scheduler) or 0) > step * steps_per_update:
            for part, state in self._states:
                vars(part).update(state)
            for group, saved in zip(scheduler.optimizer.param_groups, self._groups, strict=False):
                for name, value in saved.items():  # a compiled optimizer keeps its rate in one tensor
                    group[name] = group[name].copy_(value) if isinstance(value, Tensor) else value
        follow(self._scheduler, step)
        if isinstance(scheduler, LRScheduler) and not isinstance(scheduler, (*_CLOSED_FORM, ReduceLROnPlateau)):
            self._states = [(part, dict(vars(part))) for part in _parts(scheduler)]
            self._groups = [
                {name: copy.deepcopy(group[name]) for name in _SCHEDULED if name in group}
                for group in scheduler.optimizer.param_groups
            ]


def follow(scheduler: Any, global_step: int) -> None:
    """Set the scheduler to ``global_step``. Only closed-form schedulers such as ``LambdaLR`` can be rewound."""
    current = num_steps(scheduler)
    scheduler, steps_per_update = unwrap(scheduler)
    if current is None:
        return
    target = global_step * steps_per_update
    if isinstance(scheduler, OneCycleLR):  # raises beyond its end, and the loop may step it once more
        target = min(target, scheduler.total_steps - steps_per_update)
    if current == target:
        return
    if _is_from_deepspeed(scheduler):
        scheduler.step(target - 1)
        return
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="Detected call of `lr_scheduler.step", category=UserWarning)
        if isinstance(scheduler, _CLOSED_FORM):
            scheduler.last_epoch = current = target - 1
        for _ in range(current, target):
            scheduler.step()


def has_set_rate(scheduler: Any, rate: float | None) -> bool:
    """Return whether an optimizer's largest rate comes from a scheduler. One that cannot be asked is believed."""
    scheduler = unwrap(scheduler)[0]
    if not hasattr(scheduler, "_last_lr"):
        return scheduler is not None
    return rate in scheduler._last_lr


def check_scheduler(scheduler: Any) -> None:
    """Raise ``UnsupportedError`` for a scheduler that cannot be moved to the run's step."""
    scheduler = unwrap(scheduler)[0]
    # Older versions of Transformers lack GreedyLR.
    if isinstance(scheduler, ReduceLROnPlateau) or type(scheduler).__name__ == "GreedyLR":
        raise UnsupportedError(
            f"{type(scheduler).__name__} is not supported: it follows each learner's own metrics, so learners would "
            "train at different rates. Use a step-based schedule such as linear, cosine or warmup_stable_decay."
        )
    if scheduler is not None and num_steps(scheduler) is None:
        raise UnsupportedError(
            f"{type(scheduler).__name__} is not a PyTorch scheduler, so it would follow this learner's own steps "
            "instead of the run's, and start again after a restart. Use LambdaLR or another subclass of "
            "torch.optim.lr_scheduler.LRScheduler. A loop can also keep it out of DiLoCo(...), and give it the step "
            "that hf_diloco.recipe_step(step) returns."
        )


def warn_of_length(own_steps: int, run_steps: int, *, stacklevel: int) -> None:
    """Warn if the length of the learning rate schedule differs from the length of the run."""
    if abs(own_steps - run_steps) <= LENGTH_TOLERANCE * run_steps:
        return
    warnings.warn(
        f"This learner's epochs take {own_steps} steps, but the run has {run_steps}. It follows the learning rate "
        "schedule of the first learner, and stops at the smaller number. Set "
        f"max_steps={run_steps} on every learner. For another length, resume the run with --total-steps and the same "
        "max_steps on every learner.",
        DiLoCoWarning,
        stacklevel=stacklevel + 1,
    )


def num_steps(scheduler: Any) -> int | None:
    """Return the step count of a scheduler, or None if the scheduler is missing or metric-based."""
    scheduler = unwrap(scheduler)[0]
    if _is_from_deepspeed(scheduler):
        return int(scheduler.last_batch_iteration) + 1
    if isinstance(scheduler, ChainedScheduler):  # has no count of its own
        return num_steps(scheduler._schedulers[0])
    counts_steps = isinstance(scheduler, LRScheduler) and not isinstance(scheduler, ReduceLROnPlateau)
    return scheduler.last_epoch if counts_steps else None


def declared_steps(scheduler: Any, *names: str) -> int:
    """Return the number of steps that a scheduler was built with under one of ``names``, or 0 if there is none."""
    scheduler = unwrap(scheduler)[0]
    scopes = [getattr(scheduler, "__dict__", {})]
    for function in getattr(scheduler, "lr_lambdas", ()):
        variables = inspect.getclosurevars(function).nonlocals if inspect.isfunction(function) else {}
        scopes.append(getattr(function, "keywords", variables))
    found = (plain(scope.get(name)) for scope in scopes for name in names)
    steps = {int(value) for value in found if isinstance(value, Integral) and int(value) > 0}
    return steps.pop() if len(steps) == 1 else 0


def final_decay_steps(scheduler: Any) -> int:
    """Return the length of the decay that ends a warmup-stable-decay schedule, or 0 for other schedules."""
    phases = [declared_steps(scheduler, f"num_{name}_steps") for name in ("warmup", "stable", "decay")]
    return phases[-1] if all(phases[1:]) else 0


def _parts(scheduler: Any) -> Iterator[Any]:
    yield scheduler
    for part in getattr(scheduler, "_schedulers", ()):
        yield from _parts(part)


def _is_from_deepspeed(scheduler: Any) -> bool:
    return hasattr(scheduler, "last_batch_iteration")


def unwrap(scheduler: Any) -> tuple[Any, int]:
    """Return the unwrapped scheduler and the number of times that Accelerate steps it per optimizer step."""
    if not isinstance(scheduler, AcceleratedScheduler):
        return scheduler, 1
    by_engine = isinstance(scheduler, DeepSpeedSchedulerWrapper)
    once = by_engine or scheduler.split_batches or not scheduler.step_with_optimizer
    return scheduler.scheduler, 1 if once else AcceleratorState().num_processes
