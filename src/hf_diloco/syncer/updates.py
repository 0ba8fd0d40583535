"""Learners' updates from their arrival to the merge: inspected, summed up, written on the tape."""

from __future__ import annotations

import logging
import math
import statistics
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor

from hf_diloco.core import messages as ms
from hf_diloco.core.codec import Slabs, decoded_slabs
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.merge import MergeAccumulator, row_norms, token_weight
from hf_diloco.core.open_rounds import MergeRound
from hf_diloco.errors import MessageError
from hf_diloco.links.base import SyncerLinks
from hf_diloco.syncer.disk import events
from hf_diloco.syncer.disk.journal import Journal
from hf_diloco.syncer.disk.tape import Tape
from hf_diloco.syncer.ledger import Ledger
from hf_diloco.syncer.state import GlobalState

logger = logging.getLogger(__name__)

_START_OVER_AFTER = 3  # refused updates in a row: the learner gets the global parameters anew


@dataclass
class _Collected:
    """What has been accepted for one round."""

    sum: MergeAccumulator
    participants: list[events.Participant] = field(default_factory=list)  # as the tape will show them
    bytes_received: int = 0


class _Shipped(NamedTuple):
    """A learner's update as it was shipped. It is decoded, slab by slab, whenever it is looked at."""

    slabs: Slabs
    norms: Tensor  # of its rows


def participant(
    learner_id: int, update: ms.Update, *, tokens_trained: int, loss: float | None, weight: float, norm: float
) -> events.Participant:
    """Describe a merged update for the event tape."""
    return events.Participant(
        learner_id=learner_id,
        update_id=update.update_id,
        steps=update.steps,
        tokens=update.tokens,
        at_step=update.at_step,
        anchor=update.anchor,
        tokens_trained=tokens_trained,
        loss=loss,
        weight=weight,
        norm=norm,
    )


class Updates:
    """The updates of all open rounds, each summed up as it arrives."""

    def __init__(
        self,
        state: GlobalState,
        links: SyncerLinks,
        tape: Tape,
        journal: Journal,
        ledger: Ledger,
        outer_step: Callable[[], int],
    ) -> None:
        self._state, self._links, self._tape, self._journal, self._ledger = state, links, tape, journal, ledger
        self._outer_step = outer_step
        self.inspector = Inspector(state.layout)
        self._refused_in_a_row: dict[int, int] = {}  # by learner
        # The one that is being handled, with the bytes it took.
        self._arrived: tuple[int, ms.Update, _Shipped | None, int] | None = None
        self._collected: dict[ms.RoundId, _Collected] = {}
        self._largest = max(fragment.num_parameters for fragment in state.layout.fragments)
        self._rooms: list[Tensor] = []  # to sum up in, for rounds to come

    def arrive(self, learner_id: int, message: ms.Update, payload: Tensor | None) -> ms.Update:
        """An update is here. Returns what the protocol is told: if it is refused, that there are no steps in it.

        If the protocol wants it, :meth:`accept` comes next.

        Raises:
            MessageError: it makes no sense.
        """
        if message.steps < 0 or message.tokens < 0:
            raise MessageError(f"an update cannot have {message.steps} steps and {message.tokens} tokens")
        refused, shipped = None, None
        if message.steps > 0:
            shipped, refused = self.inspector.inspect(message, payload)
        if refused:
            self._refuse(learner_id, message, refused)
            return replace(message, steps=0, tokens=0)
        if message.steps > 0:
            self._refused_in_a_row[learner_id] = 0
        self._arrived = (learner_id, message, shipped, 0 if payload is None else payload.numel())
        return message

    def _refuse(self, learner_id: int, message: ms.Update, reason: str) -> None:
        self._ledger.account(learner_id).num_refused += 1
        in_a_row = self._refused_in_a_row.get(learner_id, 0) + 1
        start_over = in_a_row >= _START_OVER_AFTER
        self._refused_in_a_row[learner_id] = 0 if start_over else in_a_row
        logger.warning("[syncer · step %d] update of learner %d refused: %s", self._outer_step(), learner_id, reason)
        self._tape.record(
            events.Refusal(learner_id=learner_id, update_id=message.update_id, reason=reason, start_over=start_over)
        )
        refused = ms.UpdateRefused(
            round=message.round, fragment_index=message.fragment_index, reason=reason, start_over=start_over
        )
        self._links.send([learner_id], refused)

    def accept(self, *, stale_anchor: bool) -> None:
        assert self._arrived is not None
        (learner_id, message, shipped, num_bytes), self._arrived = self._arrived, None
        assert shipped is not None
        index = message.fragment_index
        if message.round not in self._collected:
            room = self._rooms.pop() if self._rooms else torch.empty(self._largest)
            self._collected[message.round] = _Collected(self._state.new_accumulator(index, room))
        collected = self._collected[message.round]
        pseudogradient = self._state.pseudogradient(index, shipped.slabs, stale_anchor=stale_anchor)
        weight = token_weight(message.tokens, message.steps)
        norm = collected.sum.add(pseudogradient, weight, shipped.norms if pseudogradient is shipped.slabs else None)
        collected.bytes_received += num_bytes
        account = self._ledger.account(learner_id)
        trained = account.trained_by(message.update_id)
        collected.participants.append(
            participant(learner_id, message, tokens_trained=trained, loss=account.loss, weight=weight, norm=norm)
        )

    def merge(self, action: MergeRound) -> None:
        started = time.monotonic()
        collected = self._collected.pop(action.round)
        participants, merged = collected.participants, collected.sum.result()
        with self._state.lock:  # no checkpoint between the merge and its line
            self._state.merge(action.fragment_index, merged, action.version, dict(action.participants))
            merged_at = time.monotonic()
            difference, _ = self._state.payload(action.fragment_index, full=False)
            place = self._journal.append(difference)
            self._tape.record(
                events.Round(
                    round=action.round,
                    fragment_index=action.fragment_index,
                    version=action.version,
                    digest=self._state.digests[action.fragment_index],
                    participants=participants,
                    num_asked=action.num_asked,
                    bytes_received=collected.bytes_received,
                    bytes_published=difference.numel(),
                    journal=place,
                    quorum_seconds=round(action.quorum_seconds, 4),
                    grace_seconds=round(action.grace_seconds, 4),
                    merge_seconds=round(merged_at - started, 4),
                    journal_seconds=round(time.monotonic() - merged_at, 4),
                ),
                durable=True,  # who was merged must be known before anybody learns the result
            )
        self._rooms.append(collected.sum.room)
        self._ledger.add_merge(participants)
        logger.info(
            "[syncer · step %d] fragment %d merged from learners %s",
            self._outer_step(), action.fragment_index, self._ledger.last_participants,
        )  # fmt: skip

    def discard(self, round_id: ms.RoundId) -> None:
        if collected := self._collected.pop(round_id, None):
            self._rooms.append(collected.sum.room)


_WINDOW = 32  # accepted updates of a fragment that its bound is taken from
_FEWEST = 8  # before so many there is no bound
_TIMES_MEDIAN = 100.0  # the bound; a learning rate that warms up or restarts stays well below
_LARGEST_NORM = 1e18  # of any update: squares and outer steps of that size are far from the end of fp32, 3e38
_NEW_NORMAL = 8  # refusals of a fragment in a row, none accepted: not a broken learner, the run has changed


class Inspector:
    """Judges updates one by one.

    The bound is on the norm per inner step: 100 times the median of the last accepted ones of the same fragment. It
    is meant for what breaks a run at once (a diverged or corrupted learner), not for what is merely poor. A norm of
    more than 1e18 is refused from the first update on: the global parameters could overflow.
    """

    def __init__(self, layout: FragmentLayout) -> None:
        self._layout = layout
        self._norms: list[deque[float]] = [deque(maxlen=_WINDOW) for _ in layout.fragments]
        self._refused_in_a_row = [0] * layout.num_fragments

    def inspect(self, message: ms.Update, payload: Tensor | None) -> tuple[_Shipped | None, str | None]:
        """What was shipped; or why it must not be merged."""
        fragments = self._layout.fragments
        if not 0 <= message.fragment_index < len(fragments):
            return None, f"there is no fragment {message.fragment_index}"
        if payload is None:
            return None, "it has no payload"
        fragment = fragments[message.fragment_index]
        shipped = partial(decoded_slabs, payload, message.wire_format, fragment.num_parameters)
        try:
            norms = row_norms(fragment, shipped)
        except (MessageError, ValueError) as error:
            return None, str(error)
        norm = float(norms.norm())
        if not math.isfinite(norm):
            return None, "it holds NaN or infinite values"
        if norm > _LARGEST_NORM:
            return None, f"its norm of {norm:.3g} could make the global parameters infinite"
        if objection := self._judge_norm(message.fragment_index, norm / message.steps):
            return None, objection
        return _Shipped(shipped, norms), None

    @property
    def norms(self) -> list[list[float]]:
        """What the bounds are taken from: of each fragment the norms per inner step of the last accepted updates."""
        return [list(norms) for norms in self._norms]

    def restore(self, *earlier: Sequence[Sequence[float]]) -> None:
        """Go on with the bounds of an earlier inspector; the oldest :attr:`norms` first."""
        for norms in earlier:
            for own, given in zip(self._norms, norms, strict=False):
                own.extend(given)

    def _judge_norm(self, fragment_index: int, norm_per_step: float) -> str | None:
        norms = self._norms[fragment_index]
        median = statistics.median(norms) if len(norms) >= _FEWEST else math.inf
        if norm_per_step <= _TIMES_MEDIAN * median or median == 0:
            norms.append(norm_per_step)
            self._refused_in_a_row[fragment_index] = 0
            return None
        self._refused_in_a_row[fragment_index] += 1
        if self._refused_in_a_row[fragment_index] >= _NEW_NORMAL:
            norms.clear()
            self._refused_in_a_row[fragment_index] = 0
        return (
            f"its norm of {norm_per_step:.3g} per inner step is more than {_TIMES_MEDIAN:g} times the usual "
            f"{median:.3g} of fragment {fragment_index}"
        )
