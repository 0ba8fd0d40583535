"""Tracks how much of the distributed training data the run has consumed."""

from __future__ import annotations

from hf_diloco.learner.data.feed import DataFeed


class RunProgress:
    """Tracks the progress of the run through the training data, for the epoch count and the learning rate schedule.

    The progress reported by the syncer decreases when the work of a failed learner has to be repeated. The values here
    never decrease, and stay constant until the syncer has caught up.

    Args:
        feed: The learner's ``DataFeed``. Its ``refill`` method must have been called at least once.
        is_at_start: Whether the run had not advanced past this learner's checkpoint when the learner joined.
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
        """Update the progress from the ``DataFeed``. As in DDP, skipped optimizer steps do not advance the schedule."""
        feed = self._feed
        self._num_skipped += was_skipped
        self.position = max(self.position, min(feed.progress, feed.spec.limit))
        self.schedule_step = max(self.schedule_step, feed.schedule_step - self._num_skipped)
        size = feed.spec.epoch_size
        self.epoch = self.position / size if size else max(self.epoch, float(feed.next_epoch))
