"""Finds the differences between a learner's optimizer and schedule and those of the run.

A checkpoint restores the peak rate and the weight decay, whatever the script asks for. The script's own rate is
therefore compared too, so that an edited script gets the same answer with and without a checkpoint.
"""

import math
from collections.abc import Iterator

from hf_diloco.protocol.messages import Hello
from hf_diloco.protocol.schedule import Schedule, TrainingSpec
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.learners.difference import Difference

_CURVE_TOLERANCE = 0.02  # of the peak rate
_SPAN_TOLERANCE = 0.25  # Scripts round the steps of each epoch in their own ways, and an epoch may have few.
_NEW_RUN = "start a new run with another --run-dir"


def training_differences(run_spec: RunSpec, hello: Hello) -> Iterator[Difference]:
    """Compare a learner's optimizer and schedule with the run's, if both are known."""
    own, shared = hello.training, run_spec.hello.training
    if own is None or shared is None:
        return
    if own.optimizer != shared.optimizer:
        clause = _clause("optimizer", own.optimizer, shared.optimizer)
        yield Difference("optimizer", f"{clause} Use the run's, or {_NEW_RUN}.")
    yield from _rate_differences(own, shared, is_restored=_has_restored_rate(run_spec, hello))
    if own.scheduler != shared.scheduler:
        clause = _clause("learning rate schedule", own.scheduler or "none", shared.scheduler or "none")
        yield Difference("schedule", f"{clause} Use the run's.")
        return
    yield from _shape_differences(own, shared)


def adaptation_of(run_spec: RunSpec, hello: Hello) -> Schedule:
    """Return the factors that turn the rate and the weight decay of an admitted learner into those of the run."""
    own, shared = hello.training, run_spec.hello.training
    if own is None or shared is None:
        return Schedule()
    return Schedule(_rate_factor(own, shared) or 1.0, _decay_factor(own, shared) or 1.0)


def _has_restored_rate(run_spec: RunSpec, hello: Hello) -> bool:
    """Return whether the rate of the learner or of the run may come from a checkpoint instead of a script."""
    first = run_spec.hello
    assert first.training is not None
    was_overruled = first.resumed_at > 0 and first.training.script_rate not in first.training.peak_rates
    return hello.resumed_at > 0 or was_overruled


def _rate_differences(own: TrainingSpec, shared: TrainingSpec, *, is_restored: bool) -> Iterator[Difference]:
    accepted = (shared.script_rate, *shared.peak_rates)
    is_edited = not any(_are_equal((own.script_rate,), (rate,)) for rate in accepted)
    if is_restored and own.script_rate and shared.script_rate and is_edited:
        yield _edited_rate((own.script_rate,), (shared.script_rate,))
    elif not _are_equal(own.peak_rates, shared.peak_rates):
        if is_restored:
            yield _restored("peak learning rate", own.peak_rates, shared.peak_rates, _rate_factor(own, shared))
        else:
            yield _edited_rate(own.peak_rates, shared.peak_rates)
    if _are_equal(own.weight_decays, shared.weight_decays):
        return
    if is_restored:
        yield _restored("weight decay", own.weight_decays, shared.weight_decays, _decay_factor(own, shared))
    else:
        clause = _clause("weight decay", _listed(own.weight_decays), _listed(shared.weight_decays))
        yield Difference("rate", f"{clause} Use the run's, or {_NEW_RUN}.")


def _edited_rate(own: tuple[float, ...], shared: tuple[float, ...]) -> Difference:
    clause = _clause("peak learning rate", _listed(own), _listed(shared))
    factor = _common_factor(shared, own)
    scale = "FACTOR" if factor is None else f"{factor:g}"
    return Difference(
        "rate",
        f"{clause} Give the script the run's rate. To change the rate of all learners, then resume the run with "
        f"--lr-scale {scale}, or else {_NEW_RUN}.",
    )


def _restored(name: str, own: tuple[float, ...], shared: tuple[float, ...], factor: float | None) -> Difference:
    clause = _clause(name, _listed(own), _listed(shared))
    if factor is None:
        return Difference("rate", f"{clause} Use the run's, and start the learner without a checkpoint.")
    return Difference("restored rate", f"{clause} One of them comes from a checkpoint, and the learner uses the run's.")


def _shape_differences(own: TrainingSpec, shared: TrainingSpec) -> Iterator[Difference]:
    """Compare two schedules of the same kind by their values, which their options change."""
    has_same_length, length_ratio = own.num_steps == shared.num_steps, _length_ratio(own, shared)
    phases = {}
    if not _has_same_warmup(own, shared):
        phases["warm-up"] = own.warmup_steps, shared.warmup_steps
    if own.curve and shared.curve and own.decay_steps != shared.decay_steps:
        phases["final decay"] = own.decay_steps, shared.decay_steps
    for name, (own_steps, shared_steps) in phases.items():
        clause = _clause(name, f"{own_steps} steps", f"{shared_steps} steps")
        if has_same_length or length_ratio is None or not _follows_length(own_steps, shared_steps, length_ratio):
            yield _other_shape(clause)
    yield from _curve_differences(own, shared)


def _curve_differences(own: TrainingSpec, shared: TrainingSpec) -> Iterator[Difference]:
    """Compare the values of two schedules. Another length can explain them, since inverse_sqrt then falls further."""
    if not (own.curve and shared.curve):
        yield from _option_differences(own, shared)
        return
    if all(abs(one - other) <= _CURVE_TOLERANCE for one, other in zip(own.curve, shared.curve, strict=False)):
        return
    own_values, shared_values = (", ".join(f"{value:.0%}" for value in spec.curve) for spec in (own, shared))
    clause = _clause("learning rate schedule", f"{own_values} of the peak", shared_values)
    if own.num_steps == shared.num_steps:
        yield _other_shape(clause)
        return
    if shared.options is None:
        yield Difference("schedule", f"{clause} Use the run's, with the batch size of its first learner.")
        return
    yield from _option_differences(own, shared)
    own_span, shared_span = own.scheduled_steps / own.num_steps, shared.scheduled_steps / shared.num_steps
    if own_span and shared_span and not math.isclose(own_span, shared_span, rel_tol=_SPAN_TOLERANCE):
        yield Difference(
            "schedule",
            f"Its learning rate schedule spans {own.scheduled_steps} of its {own.num_steps} steps, but the run's spans "
            f"{shared.scheduled_steps} of {shared.num_steps}. Compute the schedule's length from the script's steps, "
            "or use the run's batch size.",
        )


def _option_differences(own: TrainingSpec, shared: TrainingSpec) -> Iterator[Difference]:
    shared_options = dict(shared.options or ())
    for name, value in own.options or ():
        if shared_options.get(name, value) != value:
            clause = _clause(f"learning rate schedule's {name}", value, shared_options[name])
            yield _other_shape(clause)


def _length_ratio(own: TrainingSpec, shared: TrainingSpec) -> float | None:
    """Return the learner's steps for each of the run's, if both are known. Without a curve, they may count batches."""
    if own.scheduled_steps and shared.scheduled_steps and not (own.curve and shared.curve):
        return own.scheduled_steps / shared.scheduled_steps
    return own.num_steps / shared.num_steps if own.num_steps and shared.num_steps else None


def _other_shape(clause: str) -> Difference:
    return Difference("schedule", f"{clause} Use the run's.")


def _follows_length(own_steps: int, shared_steps: int, length_ratio: float) -> bool:
    """Return whether a phase lies between the same steps and the same share of the length, each rounded to a step."""
    fewest = min(shared_steps, (shared_steps - 1) * length_ratio) - 1
    most = max(shared_steps, (shared_steps + 1) * length_ratio) + 1
    return fewest < own_steps < most


def _has_same_warmup(own: TrainingSpec, shared: TrainingSpec) -> bool:
    """Return whether the steps are equal, or come from the same ratio of different lengths."""
    if own.warmup_steps == shared.warmup_steps:
        return True
    if not (own.warmup_steps and shared.warmup_steps):
        return False
    rounding = max(own.warmup_share / own.warmup_steps, shared.warmup_share / shared.warmup_steps)
    return abs(own.warmup_share - shared.warmup_share) < rounding


def _rate_factor(own: TrainingSpec, shared: TrainingSpec) -> float | None:
    are_peaks_known = bool(own.scheduler and shared.scheduler)
    return _common_factor(own.peak_rates, shared.peak_rates) if are_peaks_known else None


def _decay_factor(own: TrainingSpec, shared: TrainingSpec) -> float | None:
    return _common_factor(own.weight_decays, shared.weight_decays) if own.is_decay_scalable else None


def _are_equal(values: tuple[float, ...], others: tuple[float, ...]) -> bool:
    """Compare the values of the parameter groups. A machine may lack a group that has the value 0."""
    values, others = _positive(values), _positive(others)
    pairs = zip(values, others, strict=False)
    return len(values) == len(others) and all(math.isclose(one, other, rel_tol=1e-5) for one, other in pairs)


def _common_factor(values: tuple[float, ...], wanted: tuple[float, ...]) -> float | None:
    """Return the positive factor that turns each value into the wanted one, if there is one."""
    if not (_positive(values) and _positive(wanted)):
        return None
    factor = wanted[0] / values[0]
    return factor if _are_equal(tuple(value * factor for value in values), wanted) else None


def _positive(values: tuple[float, ...]) -> tuple[float, ...]:
    return tuple(value for value in values if value > 0)


def _listed(values: tuple[float, ...]) -> str:
    return " and ".join(f"{value:g}" for value in _positive(values)) or "0"


def _clause(name: str, own: str, shared: str) -> str:
    return f"Its {name} is {own}, but the run's is {shared}."
