"""Decides how much a merge counts: by its share of all the work that was done in the same time.

Learners that are in touch apply each other's progress, so their updates are increments of one model. The outer step
takes its coefficients from all working learners, and a round that holds only some of them takes a part of that step.

An update that spans several merges of the others is not such an increment, and is averaged in like a diverged model.
Either way, it is weighed against the work that was merged meanwhile, whether or not those learners are still there.

This module measures the work. The equations are in algorithm/weighting.py and algorithm/divergence.py.
"""

from collections.abc import Callable, Mapping, Sequence

from hf_diloco.algorithm.divergence import share_of_diverged
from hf_diloco.algorithm.rules import rule_of
from hf_diloco.algorithm.weighting import share_of_step
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Shares, Update, Version
from hf_diloco.protocol.syncer.membership.member_states import Connection
from hf_diloco.protocol.syncer.membership.members import Member, Members, combined_work
from hf_diloco.protocol.syncer.progress.throughput import CombinedWork

_DELAYED_INTERVALS = 2.5  # between a learner that takes part in every second merge, and one in every third


class WorkShares:
    """Counts the tokens that are merged into each fragment, and computes the :class:`Shares` of each merge.

    ``initial`` holds the version of each fragment at which this syncer process began to count. A learner for which
    ``is_awaited`` is false counts only in the merges that it takes part in, so it does not shrink the others.
    """

    def __init__(
        self,
        config: SyncerConfig,
        members: Members,
        initial: Sequence[Version],
        is_awaited: Callable[[Member], bool] = lambda _: True,
    ) -> None:
        self._is_awaited = is_awaited
        self.num_tokens = [0] * len(initial)  # merged by this syncer process
        self._config = config
        self._members = members
        self._initial = list(initial)

    def diverged_at(self, member: Member, update: Update, num_intervals: float) -> int | None:
        """Return the ``diverged_at`` of an update that took ``num_intervals`` from its first step to its arrival."""
        if update.diverged_at is not None or self._config.on_arrival == "overwrite":
            return update.diverged_at
        is_delayed = num_intervals > _DELAYED_INTERVALS and self._tokens_since_merge(member, update) > 0
        return update.anchor.outer_step if is_delayed else None

    def of_merge(self, updates: Mapping[int, Update]) -> Shares | None:
        """Return the shares of a merge, given its updates by learner. ``None`` selects the paper's rule."""
        if self._config.on_arrival == "overwrite":
            return None
        increments = {learner_id: update for learner_id, update in updates.items() if update.diverged_at is None}
        diverged_share = self._diverged_share(updates)
        if not increments:
            return Shares(len(updates), 0.0, diverged_share)
        work = self._work(updates)
        share = share_of_step(increments, work.rates)
        num_tokens = sum(update.tokens for update in increments.values())
        num_missed = min(self._tokens_since_merge(self._members[who], one) for who, one in increments.items())
        # Learners that have left or finished lack a rate, but have taken their part of the step already.
        merged_share = num_tokens / (num_tokens + num_missed)
        part_left = merged_share / max(share, merged_share)
        scale = rule_of(self._config).step_scale(share) * part_left
        return Shares(work.num_learners, scale * (1 - diverged_share), diverged_share)

    def _work(self, updates: Mapping[int, Update]) -> CombinedWork:
        """Return the work of the learners that have an increment in this merge or are working on one."""
        others = [one for one in self._members.working if one.learner_id not in updates and self._is_awaited(one)]
        merged = [self._members[learner_id] for learner_id, update in updates.items() if update.diverged_at is None]
        return combined_work([*others, *merged])

    def _tokens_since_merge(self, member: Member, update: Update) -> int:
        """Return the number of tokens that were merged into a fragment since a learner's previous update."""
        return self.num_tokens[update.fragment_index] - member.fragments[update.fragment_index].num_tokens_merged

    def _diverged_share(self, updates: Mapping[int, Update]) -> float:
        diverged = {learner_id: update for learner_id, update in updates.items() if update.diverged_at is not None}
        if not diverged:
            return 0.0
        missed = max(self.tokens_missed(self._members[learner_id], update) for learner_id, update in diverged.items())
        total = sum(update.tokens for update in updates.values())
        return share_of_diverged(sum(update.tokens for update in diverged.values()), total, missed)

    def tokens_missed(self, member: Member, update: Update) -> float:
        """Return the number of tokens that were merged into a fragment since a learner diverged from it."""
        assert update.diverged_at is not None
        index = update.fragment_index
        num_unapplied = self.num_tokens[index] - member.fragments[index].num_tokens_applied
        counted = max(num_unapplied, self._tokens_since_merge(member, update))
        # For the time before this syncer process, assume that each other learner trained as fast as this one.
        num_uncounted_steps = max(self._initial[index].outer_step - update.diverged_at, 0)
        others = [other for other in self._members.values() if other is not member]
        # If all of them have left, one must still have trained those steps.
        num_others = sum(other.connection is not Connection.LEFT for other in others) or min(len(others), 1)
        return counted + num_uncounted_steps * num_others * update.tokens / update.steps
