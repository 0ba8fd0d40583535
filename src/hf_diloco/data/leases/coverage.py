"""Statistics on how much of each dataset a run has trained on.

With packing, an example is one packed row. If the batches vary in size, or a stream makes its own, whole batches are
counted. If learners find different content at the same position, the status says that coverage is unknown.
"""

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass

_MAX_LISTED_IDS = 16


@dataclass(frozen=True, kw_only=True)
class SourceCoverage:
    """Statistics on one source of a stream of files.

    Attributes:
        name: The directory that its files have in common.
        num_files: Number of its files on the learner that joined last. It is 0 for a source that was dropped.
        num_trained: Number of its examples that were trained on. None if they were not counted from the start.
        num_passes: Number of passes over the source that have begun.
        num_complete_passes: Number of passes of which every example has been trained on or skipped.
        num_ahead: Number of trained examples that belong to a later pass than the first incomplete one.
    """

    name: str
    num_files: int = 0
    num_trained: int | None = None
    num_passes: int = 0
    num_complete_passes: int = 0
    num_ahead: int = 0

    def __str__(self) -> str:
        parts = [] if self.num_trained is None else [f"{self.num_trained:,} examples trained"]
        parts.append(
            f"in pass {self.num_passes:,} ({self.num_complete_passes:,} complete)" if self.num_passes else "unread"
        )
        if self.num_ahead:
            parts.append(f"{self.num_ahead:,} read again before the end of pass {self.num_complete_passes + 1:,}")
        parts.append(f"{self.num_files:,} file{'s' * (self.num_files > 1)}" if self.num_files else "dropped")
        return f"{self.name}: {', '.join(parts)}"


@dataclass(frozen=True, kw_only=True)
class Coverage:
    """Statistics on how much of one dataset has been trained on. Examples are counted once per epoch.

    Attributes:
        dataset: Fingerprint of the dataset's length and sampled content.
        learner_ids: Ids of the learners that read the dataset.
        num_examples: Examples per epoch. None for a stream whose end has not been reached.
        num_trained: Number of examples whose training step has been merged in every fragment.
        num_repeated: Number of examples that were read again within an epoch, after a failure or to pad a batch.
        num_unread: Number of examples in the requested epochs that have not been trained on. If the run's length is
            set in steps, only the most complete epoch is considered. None if ``num_examples`` is None.
        num_skipped: Number of bad rows, and of examples that were quarantined or left out after a rollback.
        num_skipped_files: Number of files of a stream that could not be read to their end.
        is_known: False if learners were found to read different examples at the same positions. The other counts then
            say how much was read, but not how much of it was distinct.
        sources: The statistics of each source, for a stream of files.
        unit: What the numbers count, which is "examples" or "batches".
    """

    dataset: str
    learner_ids: tuple[int, ...] = ()
    num_examples: int | None = None
    num_trained: int = 0
    num_repeated: int = 0
    num_unread: int | None = None
    num_skipped: int = 0
    num_skipped_files: int = 0
    is_known: bool = True
    sources: tuple[SourceCoverage, ...] = ()
    unit: str = "examples"

    def __str__(self) -> str:
        return self.describe()

    def describe(self, *, may_be_pending: bool = False) -> str:
        """Give the counts. With ``may_be_pending``, learners may hold steps on the examples that count as unread."""
        epochs = f" ({self.num_trained / self.num_examples:.2f} epochs)" if self.num_examples else ""
        unread = "" if self.num_unread is None else f", {self.num_unread:,} unread"
        unread += " or unmerged" if self.num_unread and may_be_pending else ""
        ids = ", ".join(map(str, self.learner_ids[-_MAX_LISTED_IDS:]))
        if len(self.learner_ids) > _MAX_LISTED_IDS:
            ids += f" and {len(self.learner_ids) - _MAX_LISTED_IDS:,} more"
        readers = f"shared by learners {ids}" if len(self.learner_ids) > 1 else f"read only by learner {ids}"
        counts = f"{epochs}, {self.num_repeated:,} repeated{unread}" if self.is_known else ", coverage unknown"
        if self.num_skipped:
            counts += f", {self.num_skipped:,} skipped"
        if self.num_skipped_files:
            counts += f", {self.num_skipped_files:,} unreadable file{'s' * (self.num_skipped_files > 1)} skipped"
        return f"{self.num_trained:,} {self.unit} trained{counts}; {readers}"


def describe_sum(
    datasets: Iterable[Coverage], count: Callable[[Coverage], int], show: Callable[[int], str] = "{:,}".format
) -> str:
    """Add up a number over some datasets, separately for each unit, as in "1,200 examples and 80 batches"."""
    totals: Counter[str] = Counter()
    for dataset in datasets:
        totals[dataset.unit] += count(dataset)
    return " and ".join(f"{show(total)} {unit}" for unit, total in totals.items())
