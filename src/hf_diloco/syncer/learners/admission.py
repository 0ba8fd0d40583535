"""Decides whether a learner's script matches the run. ``RESULTS`` has the decision for each kind of difference.

The modules ``model_differences``, ``training_differences`` and ``data_differences`` find them. Nothing here changes
the run, so a refused learner leaves no trace in it. Batch sizes and numbers of ranks may differ, chat templates get the
run's date, and ``data/leases/identity.py`` recognizes a dataset however a machine stores it.

A *stage* begins with the first process that starts after a rollback, a branch or a change of length. Users edit their
script for those, so the run takes some settings from that process, and compares all later ones with it.
"""

import enum
import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import NamedTuple

import hf_diloco
from hf_diloco.core.fragments import most_fragments
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.data.leases.declaration import resolve_declaration
from hf_diloco.errors import ConfigError, Setting
from hf_diloco.protocol.ancestry import Ancestry
from hf_diloco.protocol.data_records import DataSpec
from hf_diloco.protocol.length import Unit
from hf_diloco.protocol.messages import Hello
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE, Schedule
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.storage.run_spec import RunSpec
from hf_diloco.syncer.data.distribution import Distribution
from hf_diloco.syncer.learners.data_differences import dataset_differences, reader_differences
from hf_diloco.syncer.learners.difference import Difference, Kind
from hf_diloco.syncer.learners.model_differences import libraries_note, trait_differences, weight_differences
from hf_diloco.syncer.learners.training_differences import adaptation_of, training_differences

logger = logging.getLogger(__name__)


class Result(enum.Enum):
    """What follows from a difference."""

    HARMLESS = enum.auto()  # It is only logged.
    ADVISED = enum.auto()  # The model is right, but the run could use its machines better.
    REPORTED = enum.auto()  # The learner joins with a warning, which the summary repeats.
    NEW_STAGE = enum.auto()  # The learner is refused, unless it begins a stage.
    REFUSED = enum.auto()


RESULTS: dict[Kind, Result] = {
    "version": Result.REFUSED,  # of hf-diloco
    "length": Result.REFUSED,  # in steps or epochs
    # The model
    "library": Result.HARMLESS,
    "attention": Result.HARMLESS,
    "loading": Result.HARMLESS,  # The dtype, the path and the quantization matter only through the weights.
    "precision": Result.NEW_STAGE,  # A learner with half-precision weights rounds the others' small updates away.
    "configuration": Result.NEW_STAGE,  # such as the RoPE settings
    "tokenizer": Result.NEW_STAGE,  # The chat template, or extra tokens.
    "dropout": Result.NEW_STAGE,  # of an adapter
    "renamed": Result.NEW_STAGE,  # A label or a reserved token has a new name.
    "vocabulary": Result.REFUSED,  # A token has another id.
    "labels": Result.REFUSED,  # A label has another id.
    "adapter": Result.REFUSED,
    "layout": Result.REFUSED,
    "frozen weights": Result.REFUSED,  # beyond what their dtype explains
    "pre-trained weights": Result.REFUSED,
    # The optimizer
    "restored rate": Result.REPORTED,  # A checkpoint has set the rate or the weight decay, and a factor corrects it.
    "schedule": Result.NEW_STAGE,
    "rate": Result.REFUSED,  # or the weight decay. Checkpoints restore both, so a stage cannot change them.
    "optimizer": Result.REFUSED,
    # The data
    "partition": Result.ADVISED,  # Two learners divide one partition.
    "declared dataset": Result.REPORTED,  # A site has replaced its own dataset.
    "dataset": Result.NEW_STAGE,  # Its user has not declared it as the site's own.
    "undivided data": Result.REFUSED,  # Two processes would read the same examples.
    "positions": Result.REFUSED,  # The run's position in the data would mean other examples.
}

_STAGE_HINT = " The first learner after an extension, a rollback or a branch may change this."


@dataclass(frozen=True)
class JoinedRun:
    """The state of the run that a learner asks to join."""

    spec: RunSpec
    data: Distribution
    members: Mapping[int, Member] = field(default_factory=dict)
    awaits_stage: bool = False  # The next process that starts begins a stage.
    has_merged: bool = False  # The run has merged steps, and has not finished.
    exported: Path | None = None  # The directory of its exported model
    is_pretrained: bool = False  # It has its first weights, and they were trained.
    has_started: bool = False  # Its learners have been told to train.
    ancestry: Ancestry | None = None


class Admission(NamedTuple):
    """The result of comparing a learner with the run."""

    rejection_reason: str | None = None
    adaptation: Schedule = Schedule()  # turns the settings of its optimizer into those of the run
    data: DataSpec | None = None  # replaces `Hello.data`
    warnings: tuple[str, ...] = ()
    advice: tuple[str, ...] = ()  # see `Notice.is_advice`


def check_learner(run: JoinedRun, learner_id: int, hello: Hello) -> Admission:
    """Decide whether a learner may join, and how it has to adapt."""
    declaration = resolve_declaration(run.data.state, learner_id, hello)
    hello = replace(hello, data=declaration.spec)
    begins_stage = run.awaits_stage and not hello.global_step
    found: dict[Result, list[str]] = {result: [] for result in Result}
    for difference in _differences(run, learner_id, hello, declaration.rejection_reason):
        result = RESULTS[difference.kind]
        if begins_stage and result is Result.NEW_STAGE:
            logger.info("[syncer] Learner %d begins a stage with another %s.", learner_id, difference.kind)
        else:
            found[result].append(difference.text)

    libraries = libraries_note(run.spec, hello)
    if refused := [*found[Result.REFUSED], *(text + _STAGE_HINT for text in found[Result.NEW_STAGE])]:
        return Admission("\nAlso: ".join(dict.fromkeys(refused)) + libraries)
    if run.data.stop_reason:
        return Admission(run.data.stop_reason)
    if harmless := found[Result.HARMLESS]:
        logger.info("[syncer] Accepted these differences of learner %d: %s", learner_id, " ".join(harmless))
    warnings = [f"Learner {learner_id} differs from the run. {text}{libraries}" for text in found[Result.REPORTED]]
    advice = [f"Learner {learner_id} has joined. {text}" for text in found[Result.ADVISED]]
    return Admission(None, adaptation_of(run.spec, hello), hello.data, (*warnings, *declaration.warnings), (*advice,))


def _differences(run: JoinedRun, learner_id: int, hello: Hello, wrong_declaration: str | None) -> Iterator[Difference]:
    """Yield all differences. A refusal names them in this order, so those that can cause others come first."""
    run_spec = run.spec
    if hello.library_version != hf_diloco.__version__:
        yield Difference(
            "version",
            f"This learner runs hf-diloco {hello.library_version}, the syncer {hf_diloco.__version__}. Install the "
            "same version on both.",
        )
    yield from trait_differences(run_spec, hello)
    yield from weight_differences(run_spec, hello, run.exported, is_pretrained=run.is_pretrained)
    if reason := _steps_mismatch(run_spec, hello):
        yield Difference("length", reason)
    if reason := _shards_mismatch(run_spec, hello) or wrong_declaration:
        yield Difference("positions", reason)
    if run_spec.num_epochs is not None:
        # A site may train its own corpus for another number of epochs.
        own_epochs = hello.data.num_epochs if hello.data else None
        if reason := epochs_mismatch(run.data.num_epochs_of(hello.data) or own_epochs or run_spec.num_epochs, hello):
            yield Difference("length", reason)
    yield from dataset_differences(run_spec, run.data, learner_id, hello, run.members)
    is_own = run.ancestry is not None and run.ancestry.knows(hello.run_key)
    if reason := run.data.why_unresumable(learner_id, hello, has_started=run.has_started, is_own=is_own):
        yield Difference("positions", reason)
    has_merged = run.has_merged and not run.awaits_stage
    yield from reader_differences(run_spec, learner_id, hello, run.members, has_merged=has_merged)
    yield from training_differences(run_spec, hello)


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
    if hello.follows_length and own in run_spec.earlier_lengths:  # `stretch_of` fits its schedule to the new length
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


def replay_mismatch(run_spec: RunSpec, hello: Hello) -> str | None:
    """Return why a script cannot repeat a recorded run of these steps and shards, or ``None``."""
    return _steps_mismatch(run_spec, hello) or _shards_mismatch(run_spec, hello)


def _shards_mismatch(run_spec: RunSpec, hello: Hello) -> str | None:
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
