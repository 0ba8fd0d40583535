"""Matches each update to the request that it answers, and decides whether it may join a round."""

from collections.abc import Sequence

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.messages import Send, Version
from hf_diloco.protocol.syncer.ending.stages import MERGING, RunPhase
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.protocol.syncer.merging.open_rounds import AcceptUpdate, OpenRounds, RejectUpdate

_Action = AcceptUpdate | RejectUpdate | Send


class Answers:
    """Rejects the updates that are unrequested, too late or outdated, and ignores duplicates."""

    def __init__(
        self,
        config: SyncerConfig,
        incarnation: int,
        open_rounds: OpenRounds,
        current: Sequence[Version],
        previous: Sequence[Version | None],
    ) -> None:
        self._config = config
        self._incarnation = incarnation
        self._open_rounds = open_rounds
        self._current = current
        self._previous = previous

    def take(self, member: Member, update: ms.Update, phase: RunPhase, now: float) -> list[_Action]:
        """Record that an update has arrived, and return the actions that accept or reject it."""
        held = member.fragments[update.fragment_index]
        learner_id = member.learner_id
        if held.merged_update == update.update_id:
            # This is a duplicate of a merged update, which the publication acknowledges.
            return []
        member.answered_at = now
        if self._open_rounds.has_answer(learner_id, update):
            # The round may be merging, and rejecting this duplicate would make the learner send its steps again.
            return []
        request = member.requests.get(update.fragment_index)
        # Answers to withdrawn requests are measured too, or a distant learner would always be late.
        asked_at = request.asked_at if request and request.round == update.round else update.asked_at
        if asked_at is not None and update.round.incarnation == self._incarnation:
            member.return_trip_seconds.add(now - asked_at - update.held_seconds)
        round = self._open_rounds.opened.get(update.fragment_index)
        is_in_time = round is not None and round.id == update.round and round.collecting
        if request is None or request.round != update.round or phase not in MERGING:
            trip_seconds = member.return_trip_seconds.get()
            delay = f"{update.held_seconds:.1f} s until its step ended, {trip_seconds:.1f} s in transit"
            return _reject(learner_id, update, "was not requested" if is_in_time else f"arrived too late: {delay}")
        del member.requests[update.fragment_index]
        if round is not None and is_in_time:
            round.answered[learner_id] = request
        if request.asked_at >= member.leaving_at:  # the answer to an earlier request may lack the last step
            member.to_merge.discard(update.fragment_index)
        if update.steps == 0 or update.tokens == 0:
            return []
        if not member.can_help or 0 < update.at_step <= member.discarded_steps:
            return _reject(learner_id, update, "arrived too late: the link is too slow to help")
        stale = update.anchor != self._current[update.fragment_index]
        if self._config.on_arrival == "overwrite" and stale:
            is_too_old = update.anchor != self._previous[update.fragment_index]
            # It takes back a part of the previous merge, and after a final round no training would make up for that.
            if is_too_old or phase is RunPhase.DRAINING:
                held.full_needed = held.full_needed or is_too_old
                return _reject(learner_id, update, "is based on outdated parameters")
        return [self._open_rounds.add(member, update, request, now, stale_anchor=stale)]


def _reject(learner_id: int, update: ms.Update, reason: str) -> list[_Action]:
    closed = ms.RoundClosed(round=update.round, fragment_index=update.fragment_index)
    return [RejectUpdate(learner_id, reason), Send((learner_id,), closed)]
