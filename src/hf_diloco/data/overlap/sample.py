"""A sample of the examples that a run has trained on, whose size does not grow with the run."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

DIGEST_BITS = 52  # exact in any JSON reader
SAMPLE_SIZE = 8192  # at least half of it is filled, which measures a share to about one percentage point


def digest_limit(num_examples: int) -> int:
    """Return the power of two below which at most ``SAMPLE_SIZE`` of this many digests are expected."""
    return 1 << (DIGEST_BITS - (num_examples // SAMPLE_SIZE).bit_length())


class Part(NamedTuple):
    """A learner's part of some data. The other parts of that data should have other examples."""

    dataset: str | None  # that the ledger divides; None for the stream that `shard_dataset` has divided
    number: int  # the learner's id, or its partition


@dataclass
class TrainedSample:
    """The trained examples whose digests are below ``limit``. Checkpoints store it.

    Attributes:
        limit: The exclusive upper bound of the digests in the sample.
        counts: For each learner, how often it has trained on each digest.
        verified: The learners whose examples are identified by their leased positions. See ``TrainedExamples``.
        parts: The part of each learner that has one. It still counts after the learner has left.
    """

    limit: int = 1 << DIGEST_BITS
    counts: dict[int, dict[int, int]] = field(default_factory=dict)
    verified: list[int] = field(default_factory=list)
    parts: dict[int, Part] = field(default_factory=dict)

    @property
    def num_entries(self) -> int:
        """The number of stored pairs of a learner and a digest."""
        return sum(map(len, self.counts.values()))

    def add(self, learner_id: int, digests: Iterable[int], limit: int) -> int:
        """Count the digests of a learner that reports all those below ``limit``. Return how many were used."""
        if limit < self.limit:
            self._lower_limit(limit)
        used = [digest for digest in digests if digest < self.limit]
        for digest in used:
            counts = self.counts.setdefault(learner_id, {})
            counts[digest] = counts.get(digest, 0) + 1
        while used and self.num_entries > SAMPLE_SIZE:
            self._lower_limit(self.limit // 2)
        return len(used)

    def _lower_limit(self, limit: int) -> None:
        self.limit = limit
        for learner_id, counts in list(self.counts.items()):
            self.counts[learner_id] = {digest: count for digest, count in counts.items() if digest < limit}
            if not self.counts[learner_id]:
                del self.counts[learner_id]
