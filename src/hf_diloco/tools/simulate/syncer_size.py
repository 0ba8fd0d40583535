"""Chooses the cores and the hosts of the syncer that `hf-diloco plan` recommends."""

from collections.abc import Callable

from hf_diloco.core.settings import MAX_SYNCER_SHARDS
from hf_diloco.tools.simulate.merge_cost import SyncerCpu
from hf_diloco.tools.simulate.plan import Needs

CORE_COUNTS = (2, 4, 8, 16)  # The merges use no more by default.
_EARLY_SHARE = 0.5  # A syncer of the right size whitens at this share of the usual interval, for the early merges.
# In the grid, this many machines match one even if the syncer whitens quarters, whereas four end 1.5 % higher.
_MAX_LEARNERS_FOR_BLOCKS = 2


def sized_syncer(
    needs_with: Callable[[SyncerCpu, int], Needs], step_seconds: float, *, max_shards: int
) -> tuple[SyncerCpu, Needs]:
    """Return the CPU of each host, and the run, for the smallest syncer that does not hold pre-training back.

    Args:
        needs_with: Returns the recommended run for a CPU. Its second argument fixes the shards, unless it is 0.
        step_seconds: The step time of the run.
        max_shards: Up to how many hosts may help if the largest one cannot whiten well enough.
    """
    largest = SyncerCpu(CORE_COUNTS[-1])
    best = needs_with(largest, 0)
    for cpu in map(SyncerCpu, CORE_COUNTS[:-1]):
        needs = needs_with(cpu, 0)
        if needs.config == best.config and _whitens(needs, cpu, step_seconds, _EARLY_SHARE):
            return cpu, needs
    max_shards = min(max_shards, best.layout.num_fragments, MAX_SYNCER_SHARDS)
    if not _keeps_quality(best, largest, step_seconds):
        for num_shards in range(best.config.syncer_shards + 1, max_shards + 1):
            needs = needs_with(largest, num_shards)
            if _keeps_quality(needs, largest, step_seconds):
                return largest, needs
    return largest, best


def _keeps_quality(needs: Needs, cpu: SyncerCpu, step_seconds: float) -> bool:
    """Return whether a run whitens so well that it needs no further host."""
    if needs.num_learners <= _MAX_LEARNERS_FOR_BLOCKS and needs.whitening(cpu, step_seconds) is not None:
        return True
    return _whitens(needs, cpu, step_seconds)


def _whitens(needs: Needs, cpu: SyncerCpu, step_seconds: float, interval_share: float = 1.0) -> bool:
    """Return whether a run that may be whitened has whole matrices, at a share of its usual interval."""
    if not needs.may_whiten:
        return True
    plan = needs.whitening(cpu, step_seconds)
    max_interval = interval_share * max(needs.sync_every, needs.config.sync_every)
    return plan is not None and plan.num_blocks == 1 and plan.min_interval <= max_interval
