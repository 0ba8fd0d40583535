"""Tracks how much of the distributed training data the run has consumed."""

from __future__ import annotations

from hf_diloco.learner.feed import DataFeed


class RunProgress:
    """Monotonic progress that drives the epoch count and the learning rate.

    The syncer's count drops when a failed learner's work must be repeated. This count pauses until it catches up.

    Args:
        feed: The learner's feed, after its first refill.
        is_at_start: Whether the run had made no step beyond this learner's checkpoint when it joined.
    """

    def __init__(self, feed: DataFeed, *, is_at_start: bool) -> None:
        self.position = 0  # positions that the whole run has read
        self.schedule_step = 0  # of the learning-rate schedule, in a run by epochs
        self.epoch = 0.0  # whole epochs only, for a stream without a length
        self._feed = feed
        self._num_skipped = 0
        self.update()
        # Other learners can be epochs ahead by the time that the first lease arrives.
        start = feed.source.spec.start / feed.spec.epoch_size if feed.spec.epoch_size and is_at_start else self.epoch
        self.first_epoch = min(start, self.epoch)

    def update(self, *, was_skipped: bool = False) -> None:
        """Update the progress from the data feed. As in DDP, a skipped step does not advance the schedule."""
        feed = self._feed
        self._num_skipped += was_skipped
        self.position = max(self.position, min(feed.progress, feed.spec.limit))
        self.schedule_step = max(self.schedule_step, feed.schedule_step - self._num_skipped)
        size = feed.spec.epoch_size
        self.epoch = self.position / size if size else max(self.epoch, float(feed.next_epoch))
