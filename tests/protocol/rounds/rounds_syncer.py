"""A simulated syncer whose fake disk persists across restarts.

Instead of tensors, each fragment is a dict that maps each learner process to its last merged inner step. Merges are
saved to the fake disk before they are sent to the learners.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field

from rounds_learner import Learner, Value, plus

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Publication, RoundId, Update, Version, Welcome
from hf_diloco.protocol.syncer.membership.roster import Recovered
from hf_diloco.protocol.syncer.merging.open_rounds import MergeRound
from hf_diloco.protocol.syncer.rounds import Rounds


@dataclass(frozen=True)
class Merge:
    """A record of one merge, for assertions."""

    time: float
    action: MergeRound
    phase: str

    @property
    def learner_ids(self) -> set[int]:
        return {learner_id for learner_id, _ in self.action.participants}


@dataclass(frozen=True)
class StoredFragment:
    """The stored state of one fragment."""

    version: Version
    value: Value
    merged: Mapping[int, str]


@dataclass
class Disk:
    fragments: list[StoredFragment] = field(default_factory=list)  # as last published; empty before initialization
    num_starts: int = 0  # of syncers
    known: set[int] = field(default_factory=set)  # learners that have joined and not left permanently
    gone: set[int] = field(default_factory=set)  # learners that have left permanently
    started: bool = False
    final: bool = False
    published: dict[tuple[int, Version], Value] = field(default_factory=dict)  # only used by assertions
    merged_in: dict[str, tuple[int, Version]] = field(default_factory=dict)  # by update id: fragment and version
    merges: list[Merge] = field(default_factory=list)


class Syncer:
    """One syncer process."""

    def __init__(self, config: SyncerConfig, disk: Disk, now: float = 0.0) -> None:
        self.config = config
        self.disk = disk
        self.alive = True
        disk.num_starts += 1
        self.incarnation = disk.num_starts
        recovered = None
        if not disk.fragments:
            disk.known.clear()  # the run starts again from scratch
        else:
            recovered = Recovered(
                held=[kept.version for kept in disk.fragments], merged=[kept.merged for kept in disk.fragments],
                known_learners=set(disk.known), gone_learners=disk.gone - disk.known, started=disk.started,
                ended=disk.final or (disk.started and not disk.known),
            )  # fmt: skip
        self.rounds = Rounds(config, incarnation=self.incarnation, recovered=recovered, now=now)
        before = disk.fragments or [StoredFragment(Version(0, 0), {}, {})] * config.num_fragments
        self.fragments = [
            StoredFragment(Version(self.incarnation, kept.version.outer_step), kept.value, kept.merged)
            for kept in before
        ]
        self.accepted: dict[RoundId, list[tuple[Learner, Update, Value]]] = {}
        for index in range(config.num_fragments):
            self._publishable(index)

    def welcome(self, total_steps: int) -> Welcome:
        config = self.config
        return Welcome(
            incarnation=self.incarnation, num_fragments=config.num_fragments, sync_every=config.sync_every,
            outer_step=self.rounds.outer_step, total_steps=total_steps, on_arrival=config.on_arrival,
            wire_format="fp32", expected_learners=config.expected_learners,
            start_timeout_seconds=config.start_timeout_seconds,
        )  # fmt: skip

    def payload(self, publication: Publication) -> Value:
        """Return the data to send to learners: either the full fragment or the delta from the version they hold."""
        index, kept = publication.fragment_index, self.fragments[publication.fragment_index]
        assert kept.version == publication.version
        if publication.base is None:
            return kept.value
        return plus(kept.value, self.disk.published[index, publication.base], -1)

    def merge(self, action: MergeRound, now: float) -> None:
        """Merge the updates of a round, checking that no inner steps are skipped or merged twice."""
        index, updates = action.fragment_index, self.accepted.pop(action.round)
        assert [(who.learner_id, update.update_id) for who, update, _ in updates] == list(action.participants)
        before = self.fragments[index]
        value, merged = dict(before.value), dict(before.merged)
        for who, update, payload in updates:
            begins = self.disk.published[index, update.anchor].get(who.incarnation, 0)
            ends = value.get(who.incarnation, 0)
            assert begins == ends, f"{who.incarnation}: steps from {begins} on merged after 0..{ends}"
            steps = payload
            if update.diverged_at is not None:  # the payload also has the steps of others that the learner lacks
                assert update.anchor == before.version
                steps = {who.incarnation: payload.get(who.incarnation, 0)}
            value, merged[who.learner_id] = plus(value, steps, -1), update.update_id
            assert update.update_id not in self.disk.merged_in, "merged twice"
            self.disk.merged_in[update.update_id] = index, action.version
        assert action.version > before.version
        self.fragments[index] = StoredFragment(action.version, value, merged)
        self._publishable(index)
        self.save()
        self.disk.started = True
        self.disk.merges.append(Merge(now, action, self.rounds.phase))

    def save(self) -> None:
        self.disk.fragments = list(self.fragments)

    def _publishable(self, index: int) -> None:
        key = (index, self.fragments[index].version)
        assert self.disk.published.setdefault(key, self.fragments[index].value) == self.fragments[index].value
