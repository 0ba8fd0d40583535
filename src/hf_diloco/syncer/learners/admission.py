"""Compares a learner that joins with what the run's learners share.

| A difference in | Result |
|---|---|
| The model, the tokenizer, the libraries or the examples | See :mod:`.differences`. |
| The version of hf-diloco, the length or the order of the data | The learner is refused. |
| The peak learning rate or the weight decay | It adopts the run's value if a factor can achieve that. A warning. |
| The optimizer, the scheduler, its values or the warm-up | A warning |
| The number of steps that its epochs take | Its schedule is stretched to that of the run. |
| The batch size or the number of ranks | Nothing, or with a recipe a warning. See :mod:`.batch_choice`. |
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

import hf_diloco
from hf_diloco.core.fragments import most_fragments
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.data.leases.declaration import resolve_declaration
from hf_diloco.errors import ConfigError, Setting
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.messages import Hello
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, Schedule, TrainingSpec
from hf_diloco.protocol.syncer.membership.member_states import Connection
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.learners.differences import accepted_differences, libraries_note, model_mismatch, model_warnings

logger = logging.getLogger(__name__)

_CURVE_TOLERANCE = 0.02  # of the peak rate


class Difference(NamedTuple):
    """A setting in which a learner differs from the run."""

    name: str
    own: str
    shared: str
    is_adopted: bool = False


class Admission(NamedTuple):
    """The result of comparing a learner with the run."""

    rejection_reason: str | None = None
    adaptation: Schedule = Schedule()  # turns the settings of its script into those of the run
    differences: tuple[Difference, ...] = ()
    warnings: tuple[str, ...] = ()  # about anything but the optimizer and its schedule
    data: DataSpec | None = None  # replaces `Hello.data`
    advice: tuple[str, ...] = ()  # see `Notice.is_advice`


def check_learner(
    run_spec: RunSpec, data: Distribution, learner_id: int, hello: Hello, members: Mapping[int, Member] | None = None
) -> Admission:
    """Decide whether a learner may join, and how it has to adapt."""
    declaration = resolve_declaration(data.state, learner_id, hello)
    hello = replace(hello, data=declaration.spec)
    reason = rejection_reason(run_spec, hello) or declaration.rejection_reason
    if not reason and run_spec.num_epochs is not None:
        # A site may train its own corpus for another number of epochs.
        own_epochs = hello.data.num_epochs if hello.data else None
        reason = epochs_mismatch(data.num_epochs_of(hello.data) or own_epochs or run_spec.num_epochs, hello)
    if reason := reason or data.rejection_reason(learner_id, hello, members):
        return Admission(reason + libraries_note(run_spec, hello))
    if accepted := accepted_differences(run_spec, hello):
        logger.info("[syncer] Accepted these differences of learner %d: %s.", learner_id, ", ".join(accepted))
    admission = Admission()
    if run_spec.hello.training is not None and hello.training is not None:
        admission = _compare_training(hello.training, run_spec.hello.training)
    warnings = (*model_warnings(run_spec, learner_id, hello), *declaration.warnings)
    advice = _partition_warnings(learner_id, hello, members or {})
    return admission._replace(warnings=warnings, data=hello.data, advice=advice)


def _partition_warnings(learner_id: int, hello: Hello, members: Mapping[int, Member]) -> tuple[str, ...]:
    """Warn if ``shard_dataset`` has given a new process the partition of a connected learner."""
    num_shards = hello.num_shards
    if not num_shards or hello.held:
        return ()
    others = [who for who, member in members.items() if member.connection is Connection.CONNECTED and who != learner_id]
    readers = {who % num_shards: who for who in others}
    shard = learner_id % num_shards
    if shard not in readers:
        return ()
    remedy = "Set HF_DILOCO_NUM_SHARDS to at least the number of learners in a new run."
    vacant = next((one for one in range(num_shards) if one not in readers), None)
    if vacant is not None:
        remedy = f"To read shard {vacant}, which has no reader, restart it with HF_DILOCO_LEARNER_ID={vacant}."
    return (f"Learner {learner_id} reads shard {shard} of {num_shards}, as learner {readers[shard]} does. {remedy}",)


def _compare_training(own: TrainingSpec, shared: TrainingSpec) -> Admission:
    differences = []
    if own.optimizer != shared.optimizer:
        differences.append(Difference("optimizer", own.optimizer, shared.optimizer))
    if own.scheduler != shared.scheduler:
        differences.append(Difference("learning rate schedule", own.scheduler or "none", shared.scheduler or "none"))
    elif own.curve and shared.curve:
        differences += _compare_curves(own, shared)
    if not _has_same_warmup(own, shared):
        differences.append(Difference("warm-up", f"{own.warmup_steps} steps", f"{shared.warmup_steps} steps"))

    def adopt(name: str, values: tuple[float, ...], wanted: tuple[float, ...], *, is_scalable: bool) -> float:
        if values == wanted:
            return 1.0
        # The values that suit one optimizer can make another diverge.
        factor = _common_factor(values, wanted) if is_scalable and own.optimizer == shared.optimizer else None
        differences.append(Difference(name, _listed(values), _listed(wanted), is_adopted=factor is not None))
        return factor or 1.0

    are_peaks_known = bool(own.scheduler and shared.scheduler)
    rate_factor = adopt("peak learning rate", own.peak_rates, shared.peak_rates, is_scalable=are_peaks_known)
    decay_factor = adopt("weight decay", own.weight_decays, shared.weight_decays, is_scalable=own.is_decay_scalable)
    return Admission(None, Schedule(rate_factor, decay_factor), tuple(differences))


def _compare_curves(own: TrainingSpec, shared: TrainingSpec) -> list[Difference]:
    """Compare two schedules of the same kind by their values, which their options change."""
    if own.decay_steps != shared.decay_steps:
        return [Difference("final decay", f"{own.decay_steps} steps", f"{shared.decay_steps} steps")]
    if all(abs(one - other) <= _CURVE_TOLERANCE for one, other in zip(own.curve, shared.curve, strict=False)):
        return []
    own_values, shared_values = (", ".join(f"{value:.0%}" for value in spec.curve) for spec in (own, shared))
    return [Difference("learning rate schedule", f"{own_values} of the peak", shared_values)]


def _has_same_warmup(own: TrainingSpec, shared: TrainingSpec) -> bool:
    """Return whether the steps are equal, or come from the same ratio of different lengths."""
    if own.warmup_steps == shared.warmup_steps:
        return True
    if not (own.warmup_steps and shared.warmup_steps):
        return False
    rounding = max(own.warmup_share / own.warmup_steps, shared.warmup_share / shared.warmup_steps)
    return abs(own.warmup_share - shared.warmup_share) < rounding


def _common_factor(values: tuple[float, ...], wanted: tuple[float, ...]) -> float | None:
    """Return the positive factor that turns each value into the wanted one, if there is one."""
    if len(values) != len(wanted) or min(values[0], wanted[0]) <= 0:
        return None
    factor = wanted[0] / values[0]
    fits = all(math.isclose(value * factor, goal, rel_tol=1e-6) for value, goal in zip(values, wanted, strict=True))
    return factor if fits else None


def _listed(values: tuple[float, ...]) -> str:
    """Format the values of the parameter groups, without the 0 of those that have no weight decay."""
    return " and ".join(f"{value:g}" for value in values if value) or "0"


def difference_warning(learner_id: int, difference: Difference, lr_scale: float = 1.0) -> str:
    """Describe a difference, what follows from it, and the remedy."""
    text = f"The {difference.name} of learner {learner_id} is {difference.own}, but the run's is {difference.shared}. "
    if difference.is_adopted:
        text += "The learner uses the run's."
    else:
        text += "The learner keeps its own. Unless that is intended, restart it with the run's."
    if difference.name == "peak learning rate":
        if lr_scale != 1:
            text += f" --lr-scale then multiplies it by {lr_scale:g}."
        text += " To change the rate of all learners, resume the run with --lr-scale FACTOR."
    return text


def change_warning(learner_id: int, difference: Difference) -> str:
    """Describe a setting that the run takes from the first learner of a new stage."""
    return (
        f"The run's {difference.name} changes from {difference.shared} to {difference.own}, because learner "
        f"{learner_id} is the first to join since the run was rolled back, branched or given another length."
    )


def stretch_of(run_spec: RunSpec, hello: Hello) -> float:
    """Return the steps of a learner's scheduler per global step, so that it ends with the schedule of the run."""
    if run_spec.length.unit.given is not Unit.STEPS or not hello.total_steps:
        return 1.0
    return hello.total_steps / run_spec.schedule_steps


def epochs_mismatch(num_epochs: float, hello: Hello) -> str | None:
    """Return the reason for rejecting a learner that does not train ``num_epochs`` of distributed data."""
    if hello.data is None or hello.data.num_epochs is None:
        return (
            f"This run trains {num_epochs:g} epochs of distributed data, but this learner sets a number of steps "
            "or does not distribute its data. "
            f"Pass --epochs {num_epochs:g} to `hf-diloco join` or `launch`, and do not turn distribute_data off."
        )
    if hello.data.num_epochs != num_epochs:
        return (
            f"This learner is set to train {hello.data.num_epochs:g} epochs, but the run trains {num_epochs:g}. Pass "
            f"--epochs {num_epochs:g} to `hf-diloco join`, set that number in the script, "
            f"or resume the run with --epochs {hello.data.num_epochs:g}."
        )
    return None


def _steps_mismatch(run_spec: RunSpec, hello: Hello) -> str | None:
    own, shared = hello.total_steps, run_spec.config.total_steps
    if run_spec.length.unit.given is not Unit.STEPS or own is None or shared is None or own == shared:
        return None
    remedy = f"Set max_steps={shared} in its training arguments (--max_steps)"
    if not hello.steps_from_epochs:
        return (
            f"this learner is set to train {own} steps, but the run has {shared}. {remedy}, or resume the run with "
            f"--total-steps {own}."
        )
    # If the run's steps come from epochs too, the batch size or the dataset differs, which is allowed.
    if not run_spec.hello.steps_from_epochs and own < (1 - LENGTH_TOLERANCE) * min(shared, run_spec.schedule_steps):
        return f"this learner's epochs end after {own} steps, but the run has {shared}. {remedy}."
    return None


def rejection_reason(run_spec: RunSpec, hello: Hello) -> str | None:
    """Return why a learner's version, model, steps or shards do not fit the run and a suggested fix, or ``None``."""
    if hello.library_version != hf_diloco.__version__:
        return (
            f"this learner runs hf-diloco {hello.library_version}, the syncer {hf_diloco.__version__}. Install the "
            "same version on both."
        )
    if reason := model_mismatch(run_spec, hello) or _steps_mismatch(run_spec, hello):
        return reason
    if None not in (hello.num_shards, run_spec.config.num_shards) and hello.num_shards != run_spec.config.num_shards:
        return (
            f"this learner splits its training set into {hello.num_shards} shards, the run into "
            f"{run_spec.config.num_shards}. Set HF_DILOCO_NUM_SHARDS={run_spec.config.num_shards} on its machine."
        )
    return None


def num_fragments_error(config: SyncerConfig, hello: Hello) -> ConfigError | None:
    """Return the error to report if an explicit ``num_fragments`` is too large for the learner's model."""
    most = most_fragments(dict(hello.shapes))
    if config.is_automatic("num_fragments") or config.num_fragments <= most:
        return None
    return ConfigError(
        Setting("num_fragments", config.num_fragments),
        f", but this model can be split into {most} pieces at most. Start the syncer with --num-fragments {most} or "
        "less.",
    )
