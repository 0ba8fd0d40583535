"""Statistics on how much of each dataset a run has trained on."""

from __future__ import annotations

from dataclasses import dataclass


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
        num_skipped: Number of examples that were quarantined, or left out after a rollback.
        num_skipped_files: Number of shards of a stream that were quarantined from their first unreadable example.
        is_known: False if learners were found to read different examples at the same positions. The other counts then
            say how much was read, but not how much of it was distinct.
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

    def __str__(self) -> str:
        epochs = f" ({self.num_trained / self.num_examples:.2f} epochs)" if self.num_examples else ""
        unread = "" if self.num_unread is None else f", {self.num_unread:,} unread"
        unread += " or unmerged" if self.num_unread else ""
        ids = ", ".join(map(str, self.learner_ids))
        readers = f"shared by learners {ids}" if len(self.learner_ids) > 1 else f"read only by learner {ids}"
        counts = f"{epochs}, {self.num_repeated:,} repeated{unread}" if self.is_known else ", coverage unknown"
        if self.num_skipped:
            counts += f", {self.num_skipped:,} skipped"
        if self.num_skipped_files:
            counts += f", {self.num_skipped_files:,} unreadable file{'s' * (self.num_skipped_files > 1)} skipped"
        return f"{self.num_trained:,} examples trained{counts}; {readers}"
