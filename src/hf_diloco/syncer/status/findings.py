"""Says whether a run paid off. The summary and the report both show these lines."""

from __future__ import annotations

import datetime

from hf_diloco.core.quality_warnings import few_merges_warning, large_batch_warning, outdated_tensors_warning
from hf_diloco.storage.status_file import LearnerStatus, Status

_MAX_LEARNERS = 8
_MIN_COMPUTING = 0.9


def left_out_lines(status: Status) -> list[str]:
    """Name the datasets that a finished run of several has not trained on, or not for the epochs that it was given."""
    if status.state != "finished" or len(status.coverage) < 2:
        return []
    lines = []
    for dataset in sorted(status.coverage, key=lambda one: one.learner_ids):
        readers = f"learner{'s' * (len(dataset.learner_ids) > 1)} {', '.join(map(str, dataset.learner_ids))}"
        if not dataset.num_trained:
            lines.append(f"The dataset of {readers} was left out: none of its examples were merged.")
        elif status.total_epochs and dataset.num_unread:
            counts = f"{dataset.num_unread:,} of {dataset.num_unread + dataset.num_trained:,}"
            lines.append(f"Part of the dataset of {readers} was left out: {counts} {dataset.unit} were not merged.")
    return lines


def lacks_data(status: Status) -> bool:
    """Return whether a finished run has failed to train on a site's data, although no script has ended it early."""
    return bool(left_out_lines(status)) and not status.stopped_early


def payoff_lines(status: Status) -> list[str]:
    """Give each learner's share of the merged work, and compare the run's time with that of the fastest alone."""
    if len(status.learners) + status.departed_learners < 2 or not status.tokens.merged:
        return []
    return [line for line in (_shares_line(status), _time_line(status)) if line]


def _shares_line(status: Status) -> str:
    total = status.tokens.merged
    largest = sorted(status.learners, key=lambda row: -row.tokens_merged)[:_MAX_LEARNERS]
    largest.sort(key=lambda row: row.learner_id)
    ids = ", ".join(str(row.learner_id) for row in largest)
    shares = ", ".join(f"{row.tokens_merged / total:.0%}" for row in largest)
    if num_others := len(status.learners) + status.departed_learners - len(largest):
        num_tokens = total - sum(row.tokens_merged for row in largest)
        shares += f"; of {num_others:,} more: {num_tokens / total:.0%}"
    return f"Merged work of learners {ids}: {shares}"


def _time_line(status: Status) -> str:
    fastest = max(status.learners, key=lambda row: row.mean_tokens_per_second or 0.0, default=None)
    if fastest is None or not fastest.mean_tokens_per_second or not status.run_seconds:
        return ""
    if not _has_own_speed(fastest, status):
        return ""
    taken = datetime.timedelta(seconds=round(status.run_seconds))
    alone = datetime.timedelta(seconds=round(status.tokens.merged / fastest.mean_tokens_per_second))
    return (
        f"The run took {taken}; the fastest learner ({fastest.learner_id}) alone would need about {alone}, "
        "plus evaluations and outages"
    )


def _has_own_speed(learner: LearnerStatus, status: Status) -> bool:
    """Return whether a learner would be about as fast alone as it was in the run.

    With a recipe, its steps would have another size, and the optimizer's share of their time is not measured. Learners
    on one host may have competed for its cores.
    """
    has_recipe = bool(status.recipe_total_steps or status.recipe_batch_size or status.batch_growth)
    other_hosts = {row.host_name for row in status.learners if row is not learner and row.host_name}
    was_held_up = learner.computing is not None and learner.computing < _MIN_COMPUTING
    return not (has_recipe or learner.host_name in other_hosts or was_held_up)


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
