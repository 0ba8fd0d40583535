"""The training data of a learner while it takes part in a run."""

import logging
from collections.abc import Callable, Iterator
from typing import Any

import torch.distributed as dist
from torch import nn

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.data.readers.batch import Batch
from hf_diloco.data.readers.common_end import EqualBatches
from hf_diloco.integrations.shared.distribution import DescribeSource, TrainingData, agree_on_source
from hf_diloco.learner.data.feed import DataFeed, SpanFeed
from hf_diloco.learner.data.file_feed import FileFeed
from hf_diloco.learner.data.overlap import OverlapReporter
from hf_diloco.learner.follower import Follower
from hf_diloco.learner.leader import Leader
from hf_diloco.learner.model.gathering import all_gather
from hf_diloco.learner.model.parameters import ModelParameters
from hf_diloco.learner.randomness import reseed_dataset
from hf_diloco.learner.ranks.groups import new_gloo_group

logger = logging.getLogger(__name__)


class RunProgress:
    """Tracks the epoch that all learners have reached together. It stays constant while lost work is repeated.

    Args:
        feed: The learner's ``DataFeed``. Its ``refill`` method must have been called at least once.
        is_at_start: Whether the run had not advanced past this learner's checkpoint when the learner joined.
    """

    def __init__(self, feed: DataFeed, *, is_at_start: bool) -> None:
        self.epoch = 0.0  # whole epochs only, for a stream without a length
        self._feed = feed
        self.update()
        # Other learners can be epochs ahead by the time that the first lease arrives.
        start = feed.source.spec.start / feed.spec.epoch_size if feed.spec.epoch_size and is_at_start else self.epoch
        self.first_epoch = min(start, self.epoch)

    def update(self, *, was_skipped: bool = False) -> None:
        """Move the epoch and the learning rate schedule to the data that the run has read."""
        feed = self._feed
        feed.move_schedule(was_skipped=was_skipped)
        num_read = min(feed.position.latest_num_read, feed.spec.limit)
        size = feed.spec.epoch_size
        self.epoch = max(self.epoch, num_read / size if size else float(feed.next_epoch))


class DataSession:
    """Inspects the training data, reads the batches that the syncer assigns, and reports what was trained on.

    Every rank must call :meth:`attach` before the learner joins, and :meth:`open` afterwards.

    Args:
        describe: A function that returns the training data ``Source``, or None if the data is not distributed.
        plugin: This learner's id.
        num_ranks: The number of processes of this learner.
    """

    def __init__(self, describe: DescribeSource | None, plugin: DiLoCoPlugin, num_ranks: int) -> None:
        # Use a separate group, so that data positions never queue behind a fragment.
        self._group = new_gloo_group() if num_ranks > 1 else None
        inspected = agree_on_source(describe, plugin, self._group) if describe else TrainingData()
        self.source, self._generators, self.why_undivided = inspected
        self.overlap: OverlapReporter  # after attach
        self.feed: DataFeed | None = None  # after joining a run that distributes data
        self.epoch_tracker: RunProgress | None = None  # likewise
        self._equal_batches = EqualBatches()

    def attach(self, model: nn.Module, learner: Leader | Follower, own_epoch: Callable[[], int]) -> None:
        """Prepare to report a sample of the model's inputs, from which the syncer measures repeated data."""
        send = learner.report_examples if isinstance(learner, Leader) else None
        self.overlap = OverlapReporter(model, send, self._group, own_epoch)

    def open(
        self, learner: Leader | Follower, parameters: ModelParameters, resumed_at: int, batch_share: float
    ) -> bool:
        """Fetch the first assignment if the run distributes data. Return False if no data is left.

        The first batches have ``batch_share`` of the script's examples.
        """
        reseed_dataset(self._generators, learner.learner_id, learner.global_step)
        if self.source is None:
            return True
        who = f"[learner {learner.learner_id} · step {learner.position.run_step}]"
        if learner.data_plan is None:
            logger.info("%s This run was started without data distribution. Each learner reads its own dataset.", who)
            return True
        kind = SpanFeed if learner.data_plan.spec.shards is None else FileFeed
        feed = self.feed = kind(self.source, learner, self._group, parameters.trainable.values())
        feed.sizes.follow(batch_share)
        self.overlap.is_verified = self.source.is_stable and feed.spec.order not in ("random", "by_length")
        is_at_start = learner.global_step <= resumed_at
        has_data = feed.refill()
        self.epoch_tracker = RunProgress(feed, is_at_start=is_at_start)
        if has_data and not isinstance(learner, Follower):
            case = f"shared by {feed.num_readers} learners" if feed.num_readers > 1 else "read only by this learner"
            logger.info("%s The training set (fingerprint %s) is %s.", who, feed.spec.dataset, case)
        return has_data

    def next_batch(self) -> Batch | None:
        """Return the next batch assigned to this learner, or None if there is no more data."""
        assert self.feed is not None
        assert self.epoch_tracker is not None
        batch = self.feed.next_batch()
        if batch is None:
            self.epoch_tracker.update()
        else:
            self.overlap.leased_epoch = batch.epoch
        return batch

    def on_all_ranks(self, epoch_iterator: Iterator[Any], count: int) -> list[Any]:
        """Return as many batches of a step as every rank has, if the data is not distributed."""
        return self._equal_batches.take(epoch_iterator, count, self._group)

    def gather(self, own: Any) -> list[Any]:
        """Return a small value of each rank. This waits for the other ranks, but not for a device."""
        return all_gather(own, self._group)

    def commit(self, *, was_skipped: bool) -> None:
        """Record the batches of an optimizer step as read."""
        if self.feed is not None:
            self.feed.commit(is_step=not was_skipped)
        self.overlap.step()

    def close(self) -> None:
        """Stop reading, and release the process group. Safe to call more than once."""
        self.overlap.close()
        self._equal_batches = EqualBatches()  # stops the DataLoader workers of its passes
        if self.feed is not None:
            self.feed.close()
        group = self._group
        self._group = None
        if group is not None and dist.is_initialized():
            dist.destroy_process_group(group)
