"""Compares the examples that the learners train on, and acts if they overlap. See :mod:`hf_diloco.data.overlap`."""

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.leases.declaration import SAME_DATA
from hf_diloco.data.overlap.estimate import Overlap, do_parts_overlap, estimate_overlap
from hf_diloco.data.overlap.sample import Part, TrainedSample
from hf_diloco.errors import MessageError
from hf_diloco.links.base import SyncerLinks
from hf_diloco.protocol import messages as ms
from hf_diloco.storage.tape import Tape

_MEASURE_AFTER_SHARE = 1 / 16  # of the sample that is new; a measurement visits all of it


class OverlapCheck:
    """Keeps the run's sample of trained examples. It warns of unexplained overlap, and again whenever that doubles.

    Sites may have examples in common. A learner that was meant to get its own part of one dataset is stopped instead.
    If none is stopped, because the overlap shows only when one of the two has ended, the run is incomplete.

    Args:
        links: The connections to the learners.
        tape: The event tape, which records the warnings.
        coverage: A function that returns what the ledger knows about each dataset.

    Attributes:
        latest: The latest measurement, or None if no example has been reported.
    """

    def __init__(self, links: SyncerLinks, tape: Tape, coverage: Callable[[], Sequence[Coverage]]) -> None:
        self.latest: Overlap | None = None
        self._links = links
        self._tape = tape
        self._coverage = coverage
        self._sample = TrainedSample()
        self._num_unmeasured = 0
        self._warned_share = 0.0

    def snapshot(self) -> TrainedSample:
        """Return a copy of the sample to store in a checkpoint."""
        return _copy(self._sample)

    def restore(self, sample: TrainedSample) -> None:
        """Continue with the sample of a checkpoint. The user has already been warned of the overlap in it."""
        self._sample = _copy(sample)
        self.latest = self._estimate()
        self._warned_share = self.latest.unexplained if self.latest else 0.0

    def take(
        self, learner_id: int, report: ms.TrainedExamples, peers: Collection[int] = (), part: Part | None = None
    ) -> None:
        """Add a learner's report to the sample, and stop the learner if it repeats the examples of ``peers``.

        Raises:
            MessageError: The report is invalid.
        """
        if not report.digests or not all(0 <= digest < report.limit for digest in report.digests):
            raise MessageError(f"A report of trained examples needs digests from 0 to its limit of {report.limit}.")
        sample = self._sample
        self._num_unmeasured += sample.add(learner_id, report.digests, report.limit)
        others = [who for who in sample.verified if who != learner_id and who in sample.counts]
        sample.verified = [*others, learner_id] if report.is_verified else others
        sample.parts = {who: one for who, one in sample.parts.items() if who != learner_id and who in sample.counts}
        if part is not None:
            sample.parts[learner_id] = part
        if self._num_unmeasured > _MEASURE_AFTER_SHARE * sample.num_entries:
            self.measure()
        if peers and self.latest is not None and learner_id in self.latest.learner_ids:
            self._stop_if_repeating(learner_id, peers)

    def measure(self) -> None:
        """Update :attr:`latest`, and warn if needed."""
        self._num_unmeasured = 0
        overlap = self.latest = self._estimate()
        if overlap is not None and overlap.unexplained > 2 * self._warned_share:
            self._warned_share = overlap.unexplained
            self._tape.warn(overlap.warning(), overlap.learner_ids)
            self._links.send(list(overlap.learner_ids), ms.Notice(text=overlap.warning()))

    def _estimate(self) -> Overlap | None:
        coverage = self._coverage()
        overlap = estimate_overlap(self._sample, coverage)
        if overlap is None or not overlap.unexplained:
            return overlap
        return replace(overlap, has_missed_examples=do_parts_overlap(self._sample, coverage))

    def _stop_if_repeating(self, learner_id: int, peers: Collection[int]) -> None:
        counts = {who: counts for who, counts in self._sample.counts.items() if who == learner_id or who in peers}
        overlap = estimate_overlap(replace(self._sample, counts=counts), self._coverage())
        if overlap is None or learner_id not in overlap.learner_ids:
            return
        others = [who for who in overlap.learner_ids if who != learner_id]
        reason = (
            f"It trains on the same examples as learners {others}, so others are missed. All learners need the same "
            "order: seed every shuffle with its own generator, also between epochs, or pass by_content=True to "
            f"shard_dataset for a PyTorch IterableDataset. To continue anyway, set {SAME_DATA}=1."
        )
        self._tape.warn(f"Learner {learner_id} is stopped. {reason}", [learner_id])
        self._links.send([learner_id], ms.Refused(reason=reason, is_final=True))
        del self._sample.counts[learner_id]  # Its next process may have a repaired script.
        self.measure()


def _copy(sample: TrainedSample) -> TrainedSample:
    counts = {learner_id: dict(counts) for learner_id, counts in sample.counts.items()}
    return replace(sample, counts=counts, verified=list(sample.verified), parts=dict(sample.parts))
