"""Follows the epoch and the step of the scheduler in a run that distributes its data."""

from __future__ import annotations

from hf_diloco.learner.data.feed import DataFeed

# The schedule goes back if the lost work exceeds both of these. Otherwise it pauses.
_MAX_PAUSE_SHARE = 0.02
_MAX_PAUSE_STEPS = 48


class RunProgress:
    """Tracks the progress of the run through the training data, for the epoch count and the learning rate schedule.

    The progress reported by the syncer decreases when the work of a failed learner has to be repeated. The values here
    then stay constant until the syncer has caught up. Only after a large loss does the schedule go back, so that the
    repeated work is not trained at the low rate that the lost work has led to.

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
        self.position = max(self.position, min(feed.latest_progress, feed.spec.limit))
        step = max(feed.schedule_step() - self._num_skipped, 0)
        if step > self.schedule_step or self._is_large_loss(self.schedule_step - step):
            self.schedule_step = step
        feed.record_schedule_step(self.schedule_step + self._num_skipped)
        size = feed.spec.epoch_size
        self.epoch = self.position / size if size else max(self.epoch, float(feed.next_epoch))

    def _is_large_loss(self, num_steps: int) -> bool:
        feed = self._feed
        if not feed.rewinds_schedule or num_steps <= _MAX_PAUSE_STEPS:
            return False
        return num_steps > _MAX_PAUSE_SHARE * feed.source.spec.steps_until(feed.spec.limit)
