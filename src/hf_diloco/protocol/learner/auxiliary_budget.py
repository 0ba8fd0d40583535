"""Limits the traffic of auxiliary state."""

from collections.abc import Mapping

from hf_diloco.core.auxiliary import OPTIMIZER_SUMMARY, large_names, oversized_names

_FREE_BYTES = 4 << 10  # This is less than the other messages of a sync interval take.
_SHARE_OF_UPLOADS = 0.1

# Optimizer summaries may take 2 % of the traffic: 1.5 % during training, and 0.5 % on joining and leaving.
_SUMMARY_SHARE_OF_TRAFFIC = 0.015


def is_check_due(num_steps: int, sync_every: int) -> bool:
    """Return whether a process considers sending after this many steps. Its first checks follow each other quickly."""
    is_early = num_steps < sync_every and num_steps.bit_count() == 1
    return is_early or num_steps % sync_every == 0


class AuxiliaryBudget:
    """Lets a group of tensors be sent once the learner has uploaded ten times their size since the last time.

    So a slow link, which carries fewer updates, also carries less state. The smallest tensors form a group of their
    own, so that an EMA copy does not delay them. The optimizer's summary has a smaller share, because it ages slowly.
    """

    def __init__(self) -> None:
        # For each group and for the summary, the traffic up to here has paid for earlier transfers.
        self._num_spent_bytes = [0, 0]
        self._num_spent_summary_bytes = 0

    def choose(self, sizes: Mapping[str, int], num_uploaded_bytes: int, num_downloaded_bytes: int = 0) -> set[str]:
        """Return the tensors to send now, given their sizes in bytes and the size of all transfers so far."""
        large = large_names(sizes)
        small = sizes.keys() - large - {OPTIMIZER_SUMMARY}
        chosen: set[str] = set()
        for index, group in enumerate((small, large - oversized_names(sizes))):
            num_bytes = sum(sizes[name] for name in group)
            num_earned_bytes = _SHARE_OF_UPLOADS * max(num_uploaded_bytes - self._num_spent_bytes[index], 0)
            if group and num_bytes <= max(num_earned_bytes, _FREE_BYTES):
                self._num_spent_bytes[index] = num_uploaded_bytes + num_bytes
                chosen |= group

        num_traffic_bytes = num_uploaded_bytes + num_downloaded_bytes
        num_earned_bytes = _SUMMARY_SHARE_OF_TRAFFIC * (num_traffic_bytes - self._num_spent_summary_bytes)
        if 0 < sizes.get(OPTIMIZER_SUMMARY, 0) <= num_earned_bytes:
            self._num_spent_summary_bytes = num_traffic_bytes
            chosen.add(OPTIMIZER_SUMMARY)
        return chosen
