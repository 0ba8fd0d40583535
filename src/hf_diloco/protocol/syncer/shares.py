"""Decides how much a merge counts: by its share of all the work that was done in the same time.

Learners that are in touch apply each other's progress, so their updates are increments of one model. The outer step
takes its coefficients from all working learners, and a round that holds only some of them takes a part of that step.

This module measures the work. The equations are in algorithm/weighting.py and algorithm/divergence.py.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from hf_diloco.algorithm.divergence import share_of_diverged
from hf_diloco.algorithm.weighting import share_of_step, step_scale
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Shares, Update, Version
from hf_diloco.protocol.syncer.member_states import OUT_OF_WORK, Connection
from hf_diloco.protocol.syncer.members import Member, Members


class _Counted(NamedTuple):
    """The work in an update, with its tokens discounted."""

    fragment_index: int
    steps: int
    tokens: float
    diverged_at: int | None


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

    def of_merge(self, received: Mapping[int, Update], now: float, discounts: Mapping[int, float]) -> Shares | None:
        """Return the shares of a merge, given its updates by learner. ``None`` selects the paper's rule."""
        if self._config.on_arrival == "overwrite":
            return None
        updates = {
            who: _Counted(one.fragment_index, one.steps, one.tokens * discounts.get(who, 1), one.diverged_at)
            for who, one in received.items()
        }
        increments = {learner_id: update for learner_id, update in updates.items() if update.diverged_at is None}
        diverged_share = self._diverged_share(updates)
        if not increments:
            return Shares(len(updates), 0.0, diverged_share)
        rates = self._token_rates(updates, now)
        scale = step_scale(share_of_step(increments, rates), self._config.merge)
        return Shares(max(len(rates.keys() - discounts.keys()), 1), scale * (1 - diverged_share), diverged_share)

    def _token_rates(self, updates: Mapping[int, _Counted], now: float) -> dict[int, float]:
        """Return the tokens per second of each learner that has an increment in this merge or is working on one."""
        rates = {
            member.learner_id: member.tokens / member.steps / member.step_seconds
            for member in self._members.present
            if member.steps
            and member.activity not in OUT_OF_WORK
            and member.learner_id not in updates
            and self._is_awaited(member)
        }
        for learner_id, update in updates.items():
            if update.diverged_at is None:
                rates[learner_id] = update.tokens / update.steps / self._members[learner_id].step_seconds
        # After a restart of the syncer, the learners that have yet to reconnect have been training too.
        unheard = [
            learner_id for learner_id in self._members.may_return(now) if not self._members[learner_id].incarnation
        ]
        return dict.fromkeys(unheard, statistics.fmean(rates.values())) | rates

    def _diverged_share(self, updates: Mapping[int, _Counted]) -> float:
        diverged = {learner_id: update for learner_id, update in updates.items() if update.diverged_at is not None}
        if not diverged:
            return 0.0
        missed = max(self._tokens_missed(self._members[learner_id], update) for learner_id, update in diverged.items())
        total = sum(update.tokens for update in updates.values())
        return share_of_diverged(sum(update.tokens for update in diverged.values()), total, missed)

    def _tokens_missed(self, member: Member, update: _Counted) -> float:
        """Return the number of tokens that were merged into a fragment since a learner diverged from it."""
        assert update.diverged_at is not None
        index = update.fragment_index
        counted = self.num_tokens[index] - member.fragments[index].num_tokens_applied
        # For the time before this syncer process, assume that each other learner trained as fast as this one.
        num_uncounted_steps = max(self._initial[index].outer_step - update.diverged_at, 0)
        others = [other for other in self._members.values() if other is not member]
        # If all of them have left, one must still have trained those steps.
        num_others = sum(other.connection is not Connection.LEFT for other in others) or min(len(others), 1)
        return counted + num_uncounted_steps * num_others * update.tokens / update.steps
