"""Waits for the steps of all learners after an epoch that may be the last.

See protocol/syncer/ending/possible_end.py.
"""

import math

from hf_diloco import timebase as time
from hf_diloco.learner.exchange import Exchange
from hf_diloco.protocol.messages import MayEnd
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE

_ASK_EVERY_SECONDS = 0.25
# The wait takes at most a small share of the training so far, or the longer of these, which cover a peer's last lease.
_PATIENCE_SECONDS = 60.0
_PATIENCE_STEPS = 16


class MergeWait:
    """Asks the syncer for the merges of ``num_epochs`` epochs, until the learner has applied them."""

    def __init__(self, exchange: Exchange, num_epochs: int) -> None:
        self._exchange = exchange
        self._state = exchange.state
        self._num_epochs = num_epochs
        self._num_connections = self._state.link.num_connections
        self._asked_at = -math.inf
        report = self._state.report()
        num_steps = max(LENGTH_TOLERANCE * report.steps, _PATIENCE_STEPS)
        self._deadline = time.monotonic() + max(num_steps * report.step_seconds, _PATIENCE_SECONDS)

    @property
    def is_settled(self) -> bool:
        """Whether no update is left to send. This compares tokens, because steps without any are never merged."""
        return all(one.accounted_tokens == self._state.counters.tokens for one in self._state.fragments)

    @property
    def has_all_merges(self) -> bool:
        """Whether the learner has applied the versions of the syncer's answer."""
        answer = self._state.link.all_merged
        if answer is None:
            return False
        pairs = zip(self._state.fragments, answer.versions, strict=False)
        return all(held.version is not None and held.version >= version for held, version in pairs)

    def is_over(self) -> bool:
        """Return whether to stop waiting. The script may have more to train, so an outage or a delay ends the wait."""
        link = self._state.link
        was_cut_off = not link.is_up or link.num_connections != self._num_connections
        if self.has_all_merges or was_cut_off or time.monotonic() >= self._deadline:
            return True
        if time.monotonic() >= self._asked_at + _ASK_EVERY_SECONDS:
            self._asked_at = time.monotonic()
            self._exchange.send(self._state.report())
            self._exchange.send(MayEnd(num_epochs=self._num_epochs, is_settled=self.is_settled))
        return False
