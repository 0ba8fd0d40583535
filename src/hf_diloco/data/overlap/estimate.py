"""Estimates the overlap between learners from a sample of the examples that they trained on.

Equal examples alone prove nothing, because a corpus may contain duplicates. The difference is where the copies land. If
the data is divided correctly, the copies of a duplicate go to random learners, and often to the same one. If learners
read the same data, each of them gets one copy. We therefore compare the number of learners that trained on an example
with the number that a random division would give.
"""

import functools
import math
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.overlap.sample import TrainedSample

_MIN_SHARE = 0.02  # of the trained examples; less is not worth a warning
_MIN_DEVIATIONS = 5  # standard deviations above chance, because the test is repeated throughout a run
_MIN_SPREAD = 3  # times that of duplicates; see `_is_spread_widely`


@dataclass(frozen=True, kw_only=True)
class Overlap:
    """Shares of the trained examples, from 0 to 1, measured by their content within each epoch.

    Two learners that train on exactly the same data have ``shared=1`` and ``repeated=0.5``.

    Attributes:
        num_sampled: The number of trained examples on which the shares were measured.
        shared: The examples that another learner also trained on, for any reason.
        repeated: The examples that are copies of one that was trained before, for any reason.
        unexplained: The repeats that are neither duplicates in the corpus nor counted by the ledger. It is 0 unless
            they are clearly more than chance would give.
        learner_ids: The learners that have examples in common, if ``unexplained`` is not 0.
        has_missed_examples: Whether learners that divide one dataset overlap, and so have missed a part of it.
    """

    num_sampled: int = 0
    shared: float = 0.0
    repeated: float = 0.0
    unexplained: float = 0.0
    learner_ids: tuple[int, ...] = ()
    has_missed_examples: bool = False

    def __str__(self) -> str:
        # The share of repeats in a sample would seem to contradict the ledger's exact count, which is shown beside it.
        if not self.unexplained:
            return f"no accidental repeats in {self.num_sampled:,} sampled examples"
        cause = f"{self.unexplained:.0%} because learners overlap"
        return f"{self.repeated:.0%} of {self.num_sampled:,} sampled examples are repeats; {cause}"

    def warning(self) -> str:
        """Describe the unexplained overlap and its remedy."""
        consequence = " Other examples were missed, so the model is incomplete." if self.has_missed_examples else ""
        return (
            f"The data of learners {', '.join(map(str, self.learner_ids))} overlaps: {self.shared:.0%} of the trained "
            f"examples were also trained by another learner, and about {self.unexplained:.0%} of the run's work is "
            f"repeated needlessly.{consequence} Give all learners the same dataset and seed every split and shuffle, "
            "so that it can be distributed, and do not turn HF_DILOCO_DISTRIBUTE_DATA off. Otherwise, train on "
            "hf_diloco.shard_dataset(dataset), and add by_content=True for a PyTorch IterableDataset whose order "
            "differs between learners. Far more may be repeated if the learners cut the same text into other blocks."
        )


def estimate_overlap(sample: TrainedSample, coverage: Sequence[Coverage] = ()) -> Overlap | None:
    """Measure the overlap in a sample, given what the ledger knows. Return None if the sample is empty."""
    examples: dict[int, list[int]] = defaultdict(list)  # the learners that trained on each digest
    num_copies: Counter[int] = Counter()
    for learner_id, counts in sample.counts.items():
        num_copies.update(counts)
        for digest in counts:
            examples[digest].append(learner_id)
    if not (num_sampled := num_copies.total()):
        return None

    groups = _groups(sample, coverage)
    sizes: Counter[int] = Counter()
    for learner_id, counts in sample.counts.items():
        sizes[groups[learner_id]] += sum(counts.values())
    # An example with more copies than there are groups is a duplicate in any case, and says little about the division.
    spreads = {
        digest: len({groups[learner_id] for learner_id in examples[digest]})
        for digest, count in num_copies.items()
        if 2 <= count <= len(sizes)
    }
    repeats = [(num_copies[digest], spread) for digest, spread in spreads.items()]
    excess, deviation = _beyond_chance(repeats, [size / num_sampled for size in sizes.values()])
    excess -= _reassigned_share(coverage, groups) * num_sampled
    is_significant = excess >= max(_MIN_SHARE * num_sampled, _MIN_DEVIATIONS * deviation)
    is_overlapping = is_significant and _is_spread_widely(repeats, len(sizes))
    involved = {learner_id for digest, spread in spreads.items() if spread > 1 for learner_id in examples[digest]}
    return Overlap(
        num_sampled=num_sampled,
        shared=sum(count for digest, count in num_copies.items() if len(examples[digest]) > 1) / num_sampled,
        repeated=1 - len(examples) / num_sampled,
        unexplained=excess / num_sampled if is_overlapping else 0.0,
        learner_ids=tuple(sorted(involved)) if is_overlapping else (),
    )


def do_parts_overlap(sample: TrainedSample, coverage: Sequence[Coverage]) -> bool:
    """Return whether the parts of some data overlap, among those that the ledger does not know to be disjoint."""
    unchecked = {None, *(dataset.dataset for dataset in coverage if not dataset.is_known)}
    for dataset in unchecked:
        counts: dict[int, dict[int, int]] = {}
        for learner_id, part in sample.parts.items():
            if part.dataset == dataset:  # A learner that takes over a partition may read it from its start.
                counts[part.number] = Counter(counts.get(part.number)) + Counter(sample.counts.get(learner_id))
        overlap = estimate_overlap(TrainedSample(sample.limit, counts), coverage)
        if overlap is not None and overlap.unexplained:
            return True
    return False


def _groups(sample: TrainedSample, coverage: Sequence[Coverage]) -> dict[int, int]:
    """Map each learner to a group, within which the ledger explains all equal examples.

    Leases in the stored order are not a random division: one learner may get a file, and another a copy of that file.
    Learners that are known to find the same examples at the same positions therefore count as one.
    """
    groups = {learner_id: learner_id for learner_id in sample.counts}
    for dataset in coverage:
        if dataset.is_known and (verified := set(dataset.learner_ids).intersection(sample.verified)):
            groups.update(dict.fromkeys(verified, min(verified)))
    return groups


def _beyond_chance(repeats: Sequence[tuple[int, int]], shares: Sequence[float]) -> tuple[float, float]:
    """Estimate how many repeats come from overlap, and bound the standard deviation that duplicates alone would give.

    Args:
        repeats: For each example, its number of copies and the number of groups that trained on it.
        shares: Each group's share of all trained examples.
    """

    @functools.cache
    def expected_collisions(num_copies: int) -> float:
        """Return how many copies a random division gives to a group that already has one."""
        return num_copies - sum(1 - (1 - share) ** num_copies for share in shares)

    excess = variance = 0.0
    for num_copies, num_groups in repeats:
        expected = expected_collisions(num_copies)
        # This adds num_copies - 1 for an example without collisions, and on average 0 for a duplicate.
        excess += (num_copies - 1) * (1 - (num_copies - num_groups) / expected)
        variance += (num_copies - 1) ** 2 / expected  # the variance of the collisions is at most their mean
    return excess, math.sqrt(variance)


def _is_spread_widely(repeats: Sequence[tuple[int, int]], num_groups: int) -> bool:
    """Return whether far more copies have gone to another group than any correct division would send there.

    The partitions of an endless stream are no random division. A fast learner reaches the second pass over the corpus
    alone, and finds the examples of each slower one as often as its own, however small their shares of the work are.
    """
    num_across = sum(spread - 1 for _, spread in repeats)
    num_within = sum(num_copies - spread for num_copies, spread in repeats)
    return num_across > _MIN_SPREAD * (num_groups - 1) * num_within


def _reassigned_share(coverage: Sequence[Coverage], groups: Mapping[int, int]) -> float:
    """Return the share of the examples that the ledger may have given to a second group, as after a learner's failure.

    The repeats of a dataset that only one group reads do not look like overlap, so they explain none.
    """
    num_reassigned = sum(
        dataset.num_repeated
        for dataset in coverage
        if len({groups.get(learner_id, learner_id) for learner_id in dataset.learner_ids}) > 1
    )
    return num_reassigned / max(sum(dataset.num_trained + dataset.num_repeated for dataset in coverage), 1)
