"""Says whether a run paid off. The summary and the report both show these lines."""

from hf_diloco.core.quality_warnings import few_merges_warning, large_batch_warning, outdated_tensors_warning
from hf_diloco.storage.status_file import Status

_MAX_LEARNERS = 8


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
