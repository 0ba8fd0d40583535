"""Notices when the distance that a diverged learner reports is outdated. See :mod:`hf_diloco.algorithm.divergence`.

A distance is measured from the learner's anchor. It is outdated if another diverged model is averaged in before it
arrives. The fragment's shard therefore keeps the parameters that such an average replaces, for as long as a learner may
still send a distance from them or from an earlier version.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from hf_diloco.protocol.messages import Rebase, Update, Version
from hf_diloco.protocol.syncer.membership.members import Member, Members


class Anchors:
    """Decides which replaced versions of each fragment are kept, given the ``current`` ones."""

    def __init__(self, members: Members, current: Sequence[Version]) -> None:
        self._members = members
        self._current = current
        self._kept: dict[int, tuple[Version, ...]] = {}

    def plan(self, index: int, updates: Mapping[int, Update], diverged_ids: Collection[int]) -> Rebase | None:
        """Plan a fragment's next merge, in which the learners ``diverged_ids`` have reported a distance."""
        replaced = self._kept.pop(index, ())
        if not replaced and not diverged_ids:
            return None
        # Delayed updates are part of the same mean, but hold only their learner's own steps.
        num_tokens = sum(update.tokens for update in updates.values() if update.diverged_at is not None)
        weights: dict[Version, float] = defaultdict(float)
        for learner_id in sorted(diverged_ids):
            update = updates[learner_id]
            if version := _first_since(update.anchor, replaced):
                weights[version] += update.tokens / num_tokens

        if diverged_ids:
            replaced += (self._current[index],)
        others = [member for member in self._members.connected() if member.learner_id not in updates]
        needed = {_first_since(anchor, replaced) for member in others for anchor in _possible_anchors(member, index)}
        kept = self._kept[index] = tuple(version for version in replaced if version in needed)
        return Rebase(tuple(weights.items()), kept) if weights or kept else None

    def forget(self, index: int) -> None:
        """Record that a fragment's shard has failed, and with it the versions that it kept."""
        self._kept.pop(index, None)


def _first_since(anchor: Version, versions: Sequence[Version]) -> Version | None:
    return min((version for version in versions if version >= anchor), default=None)


def _possible_anchors(member: Member, index: int) -> list[Version]:
    """Return the published versions from which a learner may have measured its next distance, or may yet do so."""
    held = member.fragments[index]
    anchors = [held.in_flight, None if held.awaits_merge else held.version]
    # A learner applies further versions while its answer is in transit.
    if request := member.requests.get(index):
        anchors += [request.version, held.kept_local_at]
    return [anchor for anchor in anchors if anchor is not None]
