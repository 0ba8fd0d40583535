"""Decides whether a finished run is complete. ``shortfall.py`` puts the result into words.

:func:`assess` is a pure function. It reads only facts that the final checkpoint and the tape store, so every syncer of
a run gives the same answer. The exit codes, the summary, the report and ``--extend`` all follow it.

The data of a run is judged by the record that its kind has:

- A dataset that the syncer distributes has a ``Coverage``.
- A site, whose undistributed data no other learner has, has its ``own_steps``.
- An undistributed partition of ``shard_dataset`` has the merged tokens of its learners.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.protocol.discard_reason import DiscardReason
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE
from hf_diloco.storage.catalog.scores import ScriptScore
from hf_diloco.storage.status_file import LearnerStatus, Status
from hf_diloco.syncer.status.scores import selected_score, undecided_rival

# Losses below this share of the planned tokens do not explain a shortfall.
_TOLERATED_LOSS = 0.01


class LeftOut(NamedTuple):
    """The data that a run has not trained on, or not for the epochs that it was given.

    Attributes:
        partitions: The partitions that the run needed, but that had no reader or lost it.
        num_unseen_sites: The expected learners that never joined, if each of the others has its own data.
        sites: The sites that were in the run until its last step, but whose own steps are not all merged.
        datasets: The distributed datasets that lack examples, if the run has several.
    """

    partitions: Sequence[int] = ()
    num_unseen_sites: int = 0
    sites: Sequence[LearnerStatus] = ()
    datasets: Sequence[Coverage] = ()


class Shortfall(NamedTuple):
    """How much training a run lacks, and why.

    Attributes:
        share: The missing share of the planned training, or 0 if it is unknown.
        has_ended_early: Whether the run is short of its length, so that reopening it trains the rest. Otherwise it has
            taken all of its steps with fewer tokens than planned, and needs more steps.
        learner_ids: The learners whose missed steps explain that, if any.
        has_lost_tokens: Whether lost progress explains it instead.
    """

    share: float
    has_ended_early: bool
    learner_ids: Sequence[int] = ()
    has_lost_tokens: bool = False


class Completeness(NamedTuple):
    """What a run lacks. A complete run may have a ``shortfall`` that is small, or that its script has chosen.

    Attributes:
        is_incomplete: Whether the run has finished, and lacks data, steps or buffers, or has not the selected model.
        left_out: The data that a finished run has left out, if any.
        shortfall: The training that it lacks, if any.
        num_make_up_steps: The steps beyond its length that it needs for its planned tokens, whatever the cause.
        has_unread_examples: Whether any distributed dataset has examples that are not merged.
        undecided_rival: The best earlier score, if the run lacks the score of its final model.
        is_unrepaired: Whether its result is an average of models that were long apart, and is too recent.
    """

    is_incomplete: bool
    left_out: LeftOut | None
    shortfall: Shortfall | None
    num_make_up_steps: int
    has_unread_examples: bool
    undecided_rival: ScriptScore | None
    is_unrepaired: bool


def assess(status: Status, interrupted: Sequence[int] = ()) -> Completeness:
    """Decide what a run lacks.

    Args:
        status: The final status.
        interrupted: Learners that a launcher saw fail. The status lacks those that failed before they connected.
    """
    is_finished = status.state == "finished"
    left_out = _left_out(status) if is_finished else None
    shortfall = _shortfall(status, interrupted)
    rival = undecided_rival(status)
    # The run only averages models if it expects enough steps to repair that, but this number is an estimate.
    is_unrepaired = status.num_repair_steps > 0 and not selected_score(status)

    is_cut_short = shortfall is not None and _was_cut_short(status, shortfall)
    # A script that stops early has chosen to leave out the rest.
    lacks_training = (is_cut_short or left_out is not None) and not status.stopped_early
    has_missed_examples = status.overlap is not None and status.overlap.has_missed_examples
    has_wrong_weights = bool(status.outdated_tensors or status.missing_best or rival or is_unrepaired)
    is_incomplete = is_finished and (lacks_training or has_missed_examples or has_wrong_weights)
    num_steps = 0 if shortfall and shortfall.has_ended_early else _num_missing_steps(status)
    return Completeness(is_incomplete, left_out, shortfall, num_steps, _has_unread(status), rival, is_unrepaired)


def is_incomplete(status: Status) -> bool:
    """Return whether a run has finished with a model for which its commands must not exit with 0."""
    return assess(status).is_incomplete


# The data


def _left_out(status: Status) -> LeftOut | None:
    last_steps = (1 - LENGTH_TOLERANCE) * (status.total_steps or math.inf)
    sites = [row for row in status.learners if _lacks_own_steps(row) and (row.global_step or 0) >= last_steps]
    left_out = LeftOut(num_unseen_sites=status.num_missing_sites, sites=sites)
    if not _had_enough_partitions(status):
        datasets = [one for one in status.coverage if len(status.coverage) > 1 and _lacks_examples(one, status)]
        left_out = left_out._replace(partitions=_unread_partitions(status), datasets=datasets)
    return left_out if any(left_out) else None


def _had_enough_partitions(status: Status) -> bool:
    """Return whether a run by steps has found a new example for each step in the partitions that it read.

    Each partition is a representative sample of one dataset, of which one machine would have read only a part too.
    """
    if not status.num_partitions or status.total_epochs or not status.coverage:
        return False
    return not any(map(_was_repeated, status.coverage))


def _unread_partitions(status: Status) -> list[int]:
    if not status.num_partitions or not status.merges or status.stopped_early:
        return []
    if not status.coverage and status.departed_tokens_merged:
        return []  # The ids of learners that left long ago are unknown.
    readers = {row.learner_id for row in status.learners if row.tokens_merged and not _was_lost(row, status)}
    readers.update(learner_id for dataset in status.coverage for learner_id in dataset.learner_ids)
    covered = {learner_id % status.num_partitions for learner_id in readers}
    return [partition for partition in range(status.num_partitions) if partition not in covered]


def _lacks_examples(dataset: Coverage, status: Status) -> bool:
    if not dataset.num_trained:
        return True
    if status.total_epochs:
        return bool(dataset.num_unread)
    # A run by steps need not read everything, but must not repeat other data in place of a dataset without readers.
    rows = [row for row in status.learners if row.learner_id in dataset.learner_ids]
    is_short = (dataset.num_unread or 0) > LENGTH_TOLERANCE * (dataset.num_examples or 0)
    others = [other for other in status.coverage if other is not dataset]
    return is_short and bool(rows) and all(map(_has_failed, rows)) and any(map(_was_repeated, others))


def _has_unread(status: Status) -> bool:
    return any(dataset.num_unread for dataset in status.coverage)


def _was_repeated(dataset: Coverage) -> bool:
    return dataset.num_examples is not None and dataset.num_trained > dataset.num_examples


def _lacks_own_steps(row: LearnerStatus) -> bool:
    return row.own_steps is not None and row.own_steps[0] < (1 - LENGTH_TOLERANCE) * row.own_steps[1]


def _has_failed(row: LearnerStatus) -> bool:
    """Return whether a learner was evicted, or is absent, although it had yet to finish."""
    if row.own_steps is not None and not _lacks_own_steps(row):
        return False
    if row.had_failed is not None:  # A learner that returns later only fetches the final model.
        return row.had_failed
    return row.evicted or (row.state == "absent" and not row.finished)


def _was_lost(row: LearnerStatus, status: Status) -> bool:
    """Return whether a learner that counted the epochs of its own data failed before their end, and did not return."""
    counts_own_epochs = not (status.coverage or status.recipe_steps or status.total_tokens)
    is_behind = (row.global_step or 0) < (1 - LENGTH_TOLERANCE) * status.outer_step
    return counts_own_epochs and _has_failed(row) and is_behind


# The length


def _shortfall(status: Status, interrupted: Sequence[int]) -> Shortfall | None:
    if status.total_tokens:
        return _of_merged_work(status, status.tokens.merged / status.total_tokens)
    if status.recipe_steps and status.progress is not None:
        if status.recipe_step == status.recipe_steps and status.progress >= 1 - LENGTH_TOLERANCE:
            return None
        return _of_merged_work(status, status.progress)

    missing_share = max(1 - _merged_share(status), 0.0)
    has_ended_early = status.outer_step < (status.total_steps or 0)
    # The last step of a run by epochs is only an estimate.
    if status.total_epochs and status.stopped_early:
        has_ended_early = _has_unread(status)

    # A learner that is merely slow does not make a run short.
    may_lack_tokens = _may_lack_tokens(status)
    failed = [row.learner_id for row in status.learners if row.restarts or row.has_missed_steps or _has_failed(row)]
    if may_lack_tokens and not has_ended_early and (interrupted or failed):
        return Shortfall(missing_share, has_ended_early, learner_ids=sorted({*interrupted, *failed}))
    if may_lack_tokens and _num_lost_by_failures(status) > _TOLERATED_LOSS * (status.tokens_planned or math.inf):
        return Shortfall(missing_share, has_ended_early, has_lost_tokens=True)
    return Shortfall(missing_share, has_ended_early) if has_ended_early else None


def _may_lack_tokens(status: Status) -> bool:
    """Return whether a run's steps have fewer tokens than planned. In any other unit, lost work is trained again."""
    if status.total_epochs or status.total_tokens or status.recipe_steps:
        return False
    return not status.tokens_planned or _merged_share(status) < 1 - LENGTH_TOLERANCE


def _num_missing_steps(status: Status) -> int:
    if not (status.total_steps and _may_lack_tokens(status)):
        return 0
    return math.ceil(round(max(1 - _merged_share(status), 0.0) * status.total_steps, 6))


def _of_merged_work(status: Status, share: float) -> Shortfall | None:
    """Judge a run whose length counts merged work. It may end slightly short, unless a script has cut it off."""
    is_reached = share >= (1 if status.stopped_early else 1 - LENGTH_TOLERANCE)
    return None if is_reached else Shortfall(1 - share, has_ended_early=True)


def _merged_share(status: Status) -> float:
    """Return the merged share of a run by steps or epochs. Sites differ in size, so their own steps are added up."""
    if status.learners and all(row.own_steps and not _has_failed(row) for row in status.learners):
        counts = [(*row.own_steps, row.missed_steps) for row in status.learners if row.own_steps]
        return sum(min(done - missed, planned) for done, planned, missed in counts) / sum(one[1] for one in counts)
    if status.tokens_planned:
        return status.tokens.merged / status.tokens_planned
    return 1.0 if status.progress is None else status.progress


def _was_cut_short(status: Status, shortfall: Shortfall) -> bool:
    """Return whether a run is clearly short, and its scripts alone would have trained more.

    A loop that ends before its last step, as with a ``break`` or at the end of its stream, does so on one machine too.
    It only explains the shortfall if no learner and little work were lost.
    """
    num_lost = _num_lost_by_failures(status)
    has_lost_work = num_lost > LENGTH_TOLERANCE * (status.tokens.merged + status.tokens.lost)
    if not shortfall.has_ended_early:
        max_missed_steps = LENGTH_TOLERANCE * status.outer_step
        has_missed_data = any(row.missed_steps > max_missed_steps or _was_lost(row, status) for row in status.learners)
        return (has_lost_work or has_missed_data) and shortfall.share > LENGTH_TOLERANCE
    has_lost_learner = any(map(_has_failed, status.learners))
    if has_lost_learner and status.total_epochs and _has_unread(status):
        return True
    # The share of the shortfall would also count the tokens that a slow or small site was never going to train.
    if status.progress is None or status.progress >= 1 - LENGTH_TOLERANCE:
        return False
    # The final merges have the number after the last step.
    has_taken_all_steps = status.outer_step > (status.recipe_total_steps or math.inf)
    has_overwritten_work = num_lost < status.tokens.lost
    return has_lost_learner or has_lost_work or (has_taken_all_steps and not has_overwritten_work)


def _num_lost_by_failures(status: Status) -> float:
    # The settings ask for these losses.
    overwritten = sum(row.tokens_lost_by_reason.get(DiscardReason.OVERWRITTEN.value, 0) for row in status.learners)
    return status.tokens.lost - overwritten
