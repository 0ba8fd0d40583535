"""Says whether a run paid off. The summary and the report both show these lines."""

import math

from hf_diloco.core.quality_warnings import few_merges_warning, large_batch_warning, outdated_tensors_warning
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE
from hf_diloco.storage.status_file import LearnerStatus, Status

_MAX_LEARNERS = 8


def unread_partitions(status: Status) -> list[int]:
    """Return the partitions that a run needed, but that had no reader or lost it. No coverage shows these."""
    if not status.num_partitions or not status.merges or status.stopped_early or _had_enough_partitions(status):
        return []
    if not status.coverage and status.departed_tokens_merged:
        return []  # The ids of learners that left long ago are unknown.
    readers = {row.learner_id for row in status.learners if row.tokens_merged and not _was_lost(row, status)}
    readers.update(learner_id for dataset in status.coverage for learner_id in dataset.learner_ids)
    covered = {learner_id % status.num_partitions for learner_id in readers}
    return [partition for partition in range(status.num_partitions) if partition not in covered]


def _had_enough_partitions(status: Status) -> bool:
    """Return whether a run by steps has found a new example for each step in the partitions that it read.

    Each partition is a representative sample of one dataset, of which one machine would have read only a part too.
    """
    if not status.num_partitions or status.total_epochs or not status.coverage:
        return False
    return not any(map(_was_repeated, status.coverage))


def _was_lost(row: LearnerStatus, status: Status) -> bool:
    """Return whether a learner that counted the epochs of its own data failed before their end, and did not return."""
    counts_own_epochs = not (status.coverage or status.recipe_steps or status.total_tokens)
    is_behind = (row.global_step or 0) < (1 - LENGTH_TOLERANCE) * status.outer_step
    return counts_own_epochs and has_failed(row) and is_behind


def was_long_absent(row: LearnerStatus, status: Status) -> bool:
    """Return whether a learner had no process for a clear share of the run's steps."""
    return row.missed_steps > LENGTH_TOLERANCE * status.outer_step or _was_lost(row, status)


def has_failed(row: LearnerStatus) -> bool:
    """Return whether a learner was evicted, or is absent, although it had yet to finish."""
    if row.own_steps is not None and not _lacks_own_steps(row):
        return False
    return row.evicted or (row.state == "absent" and not row.finished)


def _lacks_own_steps(row: LearnerStatus) -> bool:
    return row.own_steps is not None and row.own_steps[0] < (1 - LENGTH_TOLERANCE) * row.own_steps[1]


def _outrun_sites(status: Status) -> list[LearnerStatus]:
    """Return the sites that were in the run until its last step, but whose own steps are not all merged."""
    last_steps = (1 - LENGTH_TOLERANCE) * (status.total_steps or math.inf)
    return [row for row in status.learners if _lacks_own_steps(row) and (row.global_step or 0) >= last_steps]


def _was_displaced(dataset: Coverage, status: Status) -> bool:
    """Return whether a run by steps has repeated other data in place of a dataset that lost all its readers."""
    rows = [row for row in status.learners if row.learner_id in dataset.learner_ids]
    is_short = (dataset.num_unread or 0) > LENGTH_TOLERANCE * (dataset.num_examples or 0)
    others = [other for other in status.coverage if other is not dataset]
    return is_short and bool(rows) and all(map(has_failed, rows)) and any(map(_was_repeated, others))


def _was_repeated(dataset: Coverage) -> bool:
    return dataset.num_examples is not None and dataset.num_trained > dataset.num_examples


def left_out_lines(status: Status) -> list[str]:
    """Name the datasets that a finished run of several has not trained on, or not for the epochs that it was given."""
    if status.state != "finished":
        return []
    lines = []
    if unread := unread_partitions(status):
        lines.append(
            f"The run left out data in {len(unread):,} of {status.num_partitions:,} partitions of shard_dataset, "
            "for lack of a learner."
        )
    if status.num_missing_sites:
        lines.append(
            f"The run left out {status.num_missing_sites:,} of its expected learners, which never joined. Each of the "
            "others has declared its data as its own."
        )
    for row in _outrun_sites(status):
        counts = "{:,} of its {:,} steps".format(*row.own_steps or ())
        lines.append(f"Part of the data of learner {row.learner_id} was left out: the run ended after {counts}.")
    if len(status.coverage) < 2 or _had_enough_partitions(status):
        return lines
    for dataset in sorted(status.coverage, key=lambda one: one.learner_ids):
        readers = f"learner{'s' * (len(dataset.learner_ids) > 1)} {', '.join(map(str, dataset.learner_ids))}"
        if not dataset.num_trained:
            lines.append(f"The dataset of {readers} was left out: none of its examples were merged.")
        elif dataset.num_unread and (status.total_epochs or _was_displaced(dataset, status)):
            counts = f"{dataset.num_unread:,} of {dataset.num_unread + dataset.num_trained:,}"
            lines.append(f"Part of the dataset of {readers} was left out: {counts} {dataset.unit} were not merged.")
    return lines


def payoff_lines(status: Status) -> list[str]:
    """Give each learner's share of the merged work."""
    if len(status.learners) + status.departed_learners < 2 or not status.tokens.merged:
        return []
    total = status.tokens.merged
    largest = sorted(status.learners, key=lambda row: -row.tokens_merged)[:_MAX_LEARNERS]
    largest.sort(key=lambda row: row.learner_id)
    ids = ", ".join(str(row.learner_id) for row in largest)
    shares = ", ".join(f"{row.tokens_merged / total:.0%}" for row in largest)
    if num_others := len(status.learners) + status.departed_learners - len(largest):
        num_tokens = total - sum(row.tokens_merged for row in largest)
        shares += f"; of {num_others:,} more: {num_tokens / total:.0%}"
    return [f"Merged work of learners {ids}: {shares}"]


def quality_warnings(status: Status) -> list[str]:
    """Say why the model may be worse than that of the recipe."""
    warnings = (
        few_merges(status),
        large_batch_warning(status.batch_growth),
        outdated_tensors_warning(status.outdated_tensors),
    )
    return [warning for warning in warnings if warning]


def few_merges(status: Status) -> str:
    """Return a warning if a finished run merged too rarely to benefit from several learners."""
    if status.state != "finished" or not status.merges or not status.num_fragments:
        return ""
    # Learners on slow links may take turns, so that each merge has one participant.
    num_merged_learners = sum(row.tokens_merged > 0 for row in status.learners)
    if max(status.mean_participants or 0, num_merged_learners) <= 1:
        return ""
    warning = few_merges_warning(status.merges / status.num_fragments)
    if warning and any(learner.updates_refused for learner in status.learners):
        return "The syncer rejected updates. Check the learners' logs for a NaN or infinite loss."
    return warning
