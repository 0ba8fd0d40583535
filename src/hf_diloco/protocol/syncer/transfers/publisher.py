"""Sends the current version of each fragment to the learners that lack it. downloads.py chooses the format."""

from collections.abc import Sequence
from dataclasses import replace

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.messages import Send, Version
from hf_diloco.protocol.pace import Pace
from hf_diloco.protocol.syncer.membership.members import Member, Members
from hf_diloco.protocol.syncer.merging.open_rounds import OpenRounds
from hf_diloco.protocol.syncer.merging.shares import WorkShares
from hf_diloco.protocol.syncer.transfers.downloads import Downloads


class Publisher:
    """Tracks each publication until its learner has applied it."""

    def __init__(
        self,
        members: Members,
        current: Sequence[Version],
        downloads: Downloads,
        open_rounds: OpenRounds,
        shares: WorkShares,
        pace: Pace,
    ) -> None:
        self._members = members
        self._current = current
        self._downloads = downloads
        self._open_rounds = open_rounds
        self._shares = shares
        self._pace = pace
        self._closed_at = [0.0] * len(current)
        # Publishing looks at every learner, so it is limited to these fragments, which some learner may lack.
        self._to_publish = set(range(len(current)))

    def record_version(self, fragment_index: int, closed_at: float) -> None:
        """Record that a fragment has a new version, from a round that closed at the given time."""
        self._to_publish.add(fragment_index)
        self._closed_at[fragment_index] = closed_at

    def set_reachable(self, member: Member, fragment_indices: Sequence[int], is_up: bool) -> None:
        """Record a new or lost connection for these fragments. Whatever was in transit is lost."""
        for fragment_index in fragment_indices:
            member.fragments[fragment_index].reachable = is_up
            member.fragments[fragment_index].in_flight = None
            member.requests.pop(fragment_index, None)  # an open round asks again
        self._to_publish.update(fragment_indices)

    def record_applied(self, member: Member, message: ms.Applied, now: float) -> None:
        """Record that a learner has applied a publication."""
        held = member.fragments[message.fragment_index]
        if held.in_flight == message.version:
            held.in_flight = None
            member.hold(message.fragment_index, message.version)
            held.is_rounded = message.rounding is not None
            member.applied_at = now
            member.last_applied = message.fragment_index
            if message.keeps_local:
                held.kept_local_at = message.version
            else:
                held.num_tokens_applied = held.num_tokens_in_flight  # later merges are not in this version
                if not message.at_step:
                    held.num_tokens_merged = held.num_tokens_applied
            if message.version == self._current[message.fragment_index] and member.progressed_at is not None:
                self._pace.sync_seconds.add(now - self._closed_at[message.fragment_index])

    def record_need_full(self, member: Member, message: ms.NeedFull) -> None:
        """Record that a learner could not use a publication."""
        member.fragments[message.fragment_index].in_flight = None
        member.fragments[message.fragment_index].digest = message.digest
        member.hold(message.fragment_index, message.held)

    def review(self, member: Member, fragment_index: int) -> None:
        """Have a fragment published if a learner lacks its current version."""
        if member.fragments[fragment_index].needs(self._current[fragment_index]):
            self._to_publish.add(fragment_index)

    def publish(self, final: set[int], only_to: Member | None = None) -> list[Send]:
        """Return the publications that can be sent now. No merge will change the ``final`` fragments again."""
        # Skip fragments that are being merged: their value may already have been replaced by the next version.
        fragments = sorted(self._to_publish - self._open_rounds.merging())
        if not fragments:
            return []
        if only_to is None:
            self._to_publish.difference_update(fragments)
        recipients: dict[ms.Publication, list[int]] = {}
        for member in self._members.connected() if only_to is None else [only_to]:
            outdated = {index for index in fragments if member.fragments[index].needs(self._current[index])}
            for publication in self._downloads.begin(member, sorted(outdated), final) if outdated else ():
                index = publication.fragment_index
                recipients.setdefault(publication, []).append(member.learner_id)
                member.fragments[index].num_tokens_in_flight = self._shares.num_tokens[index]
                outdated.remove(index)
            self._to_publish.update(outdated)
        sends = []
        for publication, learner_ids in recipients.items():
            index = publication.fragment_index
            updates = ((who, self._members[who].fragments[index].merged_update) for who in learner_ids)
            merged = tuple((who, update_id) for who, update_id in updates if update_id)
            closed = self._open_rounds.closed_for(learner_ids, index)
            message = replace(publication, merged_updates=merged, closed_round=closed)
            sends.append(Send(tuple(learner_ids), message))
        return sends
