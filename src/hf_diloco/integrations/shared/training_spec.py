"""Describes a script's optimizer and scheduler, so that the syncer can compare them with those of the run."""

import inspect
import re
from collections.abc import Iterable
from typing import Any

from hf_diloco.core.scalars import plain
from hf_diloco.integrations.shared.schedules import declared_steps, num_steps, unwrap
from hf_diloco.learner.optimizer.joint import members_of
from hf_diloco.learner.optimizer.weight_decay import is_decay_scalable, uses_muon
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, TrainingSpec

_NUM_SAMPLES = 7
_TRANSFORMERS_SCHEDULE = re.compile(r"_get_(\w+?)(_schedule\w*|_lambda)")


def describe_training(
    optimizer: Any, scheduler: Any, total_steps: int | None, decay_steps: int = 0, *, counts_batches: bool = False
) -> TrainingSpec | None:
    """Return the settings that are in effect, which a checkpoint may have changed, or None without an optimizer.

    With ``counts_batches``, ``total_steps`` may count each batch that a loop accumulates by its own count.
    """
    all_groups = list(getattr(optimizer, "param_groups", ()))
    # ZeRO-3 keeps all groups empty between its steps.
    groups = [group for group in all_groups if group["params"]] or all_groups
    if not groups:
        return None
    unwrapped = getattr(optimizer, "optimizer", optimizer)  # ZeRO wraps it
    names = [type(member).__name__ for member in members_of(unwrapped)]
    defaults = getattr(unwrapped, "defaults", {})
    scheduler, steps_per_update = unwrap(scheduler)
    scheduled_rates = _peak_rates(scheduler, groups) if num_steps(scheduler) is not None else ()
    warmup_steps = declared_steps(scheduler, "num_warmup_steps", "warmup_num_steps") / steps_per_update
    last_step = total_steps or 0
    first_step = last_step - decay_steps if decay_steps else warmup_steps
    own_steps = declared_steps(scheduler, "num_training_steps") / steps_per_update
    is_end_unknown = counts_batches and 0 < own_steps < (1 - LENGTH_TOLERANCE) * last_step
    if decay_steps:
        own_steps = warmup_steps + declared_steps(scheduler, "num_stable_steps") / steps_per_update + decay_steps
    return TrainingSpec(
        # Machines may use fused, offloaded or 8-bit implementations.
        optimizer=_with_betas(" and ".join("Adam" if "Adam" in name else name for name in names), defaults),
        optimizer_label=_with_betas(" and ".join(names), defaults),
        peak_rates=scheduled_rates or _distinct([defaults.get("lr")]),
        weight_decays=_distinct(group.get("weight_decay") for group in groups),
        scheduler=_scheduler_name(scheduler) if scheduled_rates else "",
        warmup_steps=round(warmup_steps),
        warmup_share=warmup_steps / total_steps if total_steps else 0.0,
        is_decay_scalable=is_decay_scalable(optimizer),
        decay_steps=decay_steps,
        curve=() if is_end_unknown else _curve(scheduler, first_step * steps_per_update, last_step * steps_per_update),
        uses_muon=uses_muon(optimizer),
        script_rate=float(defaults.get("lr") or 0.0),
        num_steps=last_step,
        scheduled_steps=round(own_steps) or (0 if counts_batches else last_step),
        options=_options(scheduler),
    )


def _options(scheduler: Any) -> tuple[tuple[str, str], ...] | None:
    """Return the arguments that shape a schedule of Transformers, whatever its length and its peak rate are."""
    if _scheduler_name(scheduler) == type(scheduler).__name__:
        return None
    _, *parameters = inspect.signature(scheduler.lr_lambdas[0]).parameters.values()
    values = {parameter.name: plain(parameter.default) for parameter in parameters}
    if "timescale" in values and values["timescale"] == values.get("num_warmup_steps"):
        values["timescale"] = "its warm-up"
    options = []
    for name, value in values.items():
        if isinstance(value, int | float | str) and not name.endswith("_steps") and name != "lr_init":
            options.append((name, value if isinstance(value, str) else f"{value:g}"))
    return tuple(options)


def _curve(scheduler: Any, first: float, last: int) -> tuple[float, ...]:
    """Sample a schedule of Transformers, whose values depend only on the step. Other functions may have a state."""
    if _scheduler_name(scheduler) == type(scheduler).__name__ or last <= first:
        return ()
    steps = (first + (last - first) * (index + 0.5) / _NUM_SAMPLES for index in range(_NUM_SAMPLES))
    return tuple(float(scheduler.lr_lambdas[0](step)) for step in steps)


def _with_betas(name: str, defaults: dict[str, Any]) -> str:
    betas = ", ".join(f"{float(beta):g}" for beta in defaults.get("betas") or () if beta is not None)
    return f"{name} with betas ({betas})" if betas else name


def _peak_rates(scheduler: Any, groups: list[dict[str, Any]]) -> tuple[float, ...]:
    return (
        _distinct(group.get("max_lr") for group in groups)  # OneCycleLR
        or _distinct(getattr(scheduler, "max_lrs", ()))  # CyclicLR and DeepSpeed
        or _distinct(getattr(scheduler, "base_lrs", ()))
        or _distinct(group.get("initial_lr") for group in groups)  # SequentialLR
    )


def _scheduler_name(scheduler: Any) -> str:
    for function in getattr(scheduler, "lr_lambdas", ()):
        name = getattr(getattr(function, "func", function), "__name__", "")
        if found := _TRANSFORMERS_SCHEDULE.fullmatch(name):
            return found[1]
    return type(scheduler).__name__


def _distinct(values: Iterable[Any]) -> tuple[float, ...]:
    return tuple(sorted({float(value) for value in values if value is not None}, reverse=True))
