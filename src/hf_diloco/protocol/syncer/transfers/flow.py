"""Flow control, which limits the number of fragments in transit to bound the memory use of learners and the syncer.

A learner needs about 10 bytes per parameter for each fragment in transit. Without a limit, the whole model would be in
transit at the start and end of a run and after a pause for evaluation. The limit does not apply to small fragments.
"""

import math
from collections.abc import Collection, Iterable, Sequence

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Version
from hf_diloco.protocol.syncer.membership.member_states import Activity
from hf_diloco.protocol.syncer.membership.members import Member, Members

MAX_FRAGMENT_BYTES = 1 << 30  # in fp32, with the default number of fragments
_MIN_WINDOW_BYTES = 192 << 20  # in fp32
_MAX_JOIN_TRANSFERS = 4


def min_num_fragments(shapes: Iterable[Sequence[int]], size_factor: float = 1.0) -> int:
    """Return the minimum number of fragments so that none exceeds ``MAX_FRAGMENT_BYTES``, allowing 10% imbalance."""
    return math.ceil(1.1 * _model_bytes(shapes, size_factor) / MAX_FRAGMENT_BYTES)


def _model_bytes(shapes: Iterable[Sequence[int]], size_factor: float) -> int:
    return round(4 * size_factor * sum(math.prod(shape) for shape in shapes))


class Flow:
    """Decides which fragments to send to a learner next, and how many rounds may be open."""

    def __init__(self, config: SyncerConfig, members: Members) -> None:
        self._config = config
        self._members = members
        self._min_window = _MIN_WINDOW_BYTES

    def set_model(self, shapes: Iterable[Sequence[int]], size_factor: float = 1.0) -> None:
        """Set the flow control limits from the shapes of the model's trainable tensors and ``Hello.size_factor``."""
        self._min_window = _MIN_WINDOW_BYTES * self._config.num_fragments // max(_model_bytes(shapes, size_factor), 1)

    @property
    def _is_unlimited(self) -> bool:
        return self._min_window >= 2 * self._config.num_fragments

    def window(self, member: Member) -> int:
        """Return the maximum number of unacknowledged global updates for this learner."""
        return max(self.steady_window(member), self._min_window)

    def steady_window(self, member: Member) -> int:
        """Return the number of global updates that must be in flight to a learner to sustain the merge interval.

        This is the number of fragments that become due while the learner applies one update. It is at least the number
        of syncer shards, so that all shards can send at the same time. A learner with an accelerator holds these
        updates in pinned memory, so it gets as many as it can copy in that time, whatever the interval and its speed.
        """
        config = self._config
        per_step = member.copies_per_step or self._due_per_step(member)
        num_steps = config.overlap_steps + member.apply_lag_steps
        return max(round(num_steps * per_step), config.syncer_shards, 2)

    def _due_per_step(self, member: Member) -> float:
        """Return the number of fragments that become due in one step of a learner, after the early merges."""
        config = self._config
        pace_setter = self._members.pace_setter or member
        slowdown = min(max(member.step_seconds / pace_setter.step_seconds, 1.0), config.sync_every)
        return slowdown * config.num_fragments / config.sync_every

    def _update_capacity(self, member: Member) -> int:
        """Return how many more updates the learner may send before it has to apply pending merges to free memory."""
        return 2 * self.window(member) - sum(held.awaits_merge and held.reachable for held in member.fragments)

    def may_ask(self, member: Member, num_older_rounds: int) -> bool:
        """Return whether flow control allows another update request, after reserving capacity for older rounds."""
        return self._is_unlimited or self._update_capacity(member) > num_older_rounds

    def max_open_rounds(self) -> int:
        """Return the maximum number of concurrent merge rounds."""
        limit = self._config.max_open_rounds
        if self._is_unlimited or not self._members.present:
            return limit
        capacity = [self._update_capacity(member) for member in self._members.present]
        # Only a quorum needs capacity, so that a paused learner does not stop the merges of the others.
        quorum_capacity = sorted(capacity, reverse=True)[: self._members.quorum()][-1]
        adapts = self._config.is_automatic("max_open_rounds") and self._min_window < limit
        return quorum_capacity if adapts else min(quorum_capacity, limit)

    def select(self, member: Member, outdated: Collection[int], previous: Sequence[Version | None]) -> Collection[int]:
        """Choose the fragments to send to a learner now, the most urgent first.

        Args:
            member: The learner.
            outdated: Fragments that the learner needs and that are not in transit.
            previous: The previous version of each fragment. If the learner has this version, only a difference is sent.
        """
        fragments = member.fragments
        window = self.window(member)
        in_flight = [held for held in fragments if held.in_flight is not None]
        if not member.healed:
            # Send only missing fragments. Refreshing held ones would starve a joiner whose round trip outlasts a merge.
            capacity = min(window // 2, _MAX_JOIN_TRANSFERS) - len(in_flight)
            return [index for index in outdated if fragments[index].version is None][: max(capacity, 0)]
        outdated = sorted(outdated, key=lambda index: _download_rank(member, index))
        if self._is_unlimited:
            return outdated
        # Limit full fragments to half of the window. Otherwise the differences queued behind them would expire too.
        full_capacity = window // 2 - sum(held.is_full_in_flight for held in in_flight)
        selected = []
        for index in outdated:
            if fragments[index].accepts_difference(previous[index]):
                selected.append(index)
            elif full_capacity > 0:
                selected.append(index)
                full_capacity -= 1
        return selected[: max(window - len(in_flight), 0)]


def _download_rank(member: Member, index: int) -> tuple[bool, bool, Version | None]:
    """Sort first the fragments that a learner needs for its next update, and last those of which it sends no more."""
    held = member.fragments[index]
    request = member.requests.get(index)
    sent_steps = request.steps if request and request.version == held.version else held.merged_steps
    is_delivered = member.activity is not Activity.ACTIVE and sent_steps >= member.steps
    return is_delivered, not held.awaits_merge, held.version
