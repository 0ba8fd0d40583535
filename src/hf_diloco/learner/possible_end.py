"""Waits for the steps of all learners after an epoch that may be the last. See protocol/syncer/possible_end.py."""

from __future__ import annotations

import math

from hf_diloco import timebase as time
from hf_diloco.learner.exchange import Exchange
from hf_diloco.protocol.messages import MayEnd

_ASK_EVERY_SECONDS = 0.25


class MergeWait:
    """Asks the syncer for the merges of ``num_epochs`` epochs, until the learner has applied them."""

    def __init__(self, exchange: Exchange, num_epochs: int) -> None:
        self._exchange = exchange
        self._progress = exchange.progress
        self._num_epochs = num_epochs
        self._num_connections = self._progress.link.num_connections
        self._asked_at = -math.inf

    @property
    def is_settled(self) -> bool:
        """Whether no update is left to send. This compares tokens, because steps without any are never merged."""
        return all(one.accounted_tokens == self._progress.counters.tokens for one in self._progress.fragments)

    def is_over(self) -> bool:
        """Return whether to stop waiting. An outage ends the wait, because the script may have more to train."""
        link = self._progress.link
        if not link.is_up or link.num_connections != self._num_connections:
            return True
        if link.all_merged is not None:
            pairs = zip(self._progress.fragments, link.all_merged.versions, strict=False)
            return all(held.version is not None and held.version >= version for held, version in pairs)
        if time.monotonic() >= self._asked_at + _ASK_EVERY_SECONDS:
            self._asked_at = time.monotonic()
            self._exchange.send(self._progress.report())
            self._exchange.send(MayEnd(num_epochs=self._num_epochs, is_settled=self.is_settled))
        return False
