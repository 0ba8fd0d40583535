"""Warnings that several learners give a worse model than one machine, for a run that has ended or is planned."""

from collections.abc import Mapping

_MAX_NAMED_TENSORS = 3
MIN_MERGES_PER_FRAGMENT = 3
MAX_BATCH_GROWTH = 2
# Only short runs were measured to lose from it (docs/quality.md, "Short recipes").
LARGE_BATCH_RISK = "which can harm a short run"


def few_merges_warning(num_merges_per_fragment: float, *, is_planned: bool = False) -> str:
    """Return a warning if a run of several learners merges too rarely, and otherwise an empty string."""
    if num_merges_per_fragment >= MIN_MERGES_PER_FRAGMENT:
        return ""
    verb = "would be" if is_planned else "was"
    return (
        f"Each fragment {verb} merged only {num_merges_per_fragment:.1f} times, too rarely to benefit from several "
        "learners. Train longer, or lower --sync-every if the links allow it."
    )


def outdated_tensors_warning(steps: Mapping[str, int]) -> str:
    """Return a warning that names the outdated tensors of a saved model, given the step of each, if there are any."""
    if not steps:
        return ""
    named = ", ".join(sorted(steps)[:_MAX_NAMED_TENSORS])
    if len(steps) > _MAX_NAMED_TENSORS:
        named += f" and {len(steps) - _MAX_NAMED_TENSORS} more"
    newest = max(steps.values())
    values = f"their values from step {newest:,} or earlier" if newest else "their initial values"
    return (
        f"Some buffers or frozen parameters are out of date ({named}): the saved model has {values}, because no "
        "learner delivered usable later ones. Copy them from a learner's checkpoint. For batch norm statistics, run "
        "forward passes in train mode instead."
    )


def is_batch_too_large(batch_growth: float) -> bool:
    """Return whether this multiple of the recipe's batch deserves a warning."""
    return round(batch_growth, 1) > MAX_BATCH_GROWTH


def large_batch_warning(batch_growth: float | None, *, is_planned: bool = False) -> str:
    """Return a warning if the combined batch is a large multiple of the recipe's, and otherwise an empty string."""
    if batch_growth is None or not is_batch_too_large(batch_growth):
        return ""
    verb = "would be" if is_planned else "was"
    return (
        f"The combined batch {verb} {batch_growth:.1f} times the recipe's, {LARGE_BATCH_RISK}. Use fewer learners, "
        "or tune a recipe with a larger batch."
    )
