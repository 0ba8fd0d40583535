"""An oracle that derives the expected behavior of ``Rounds`` from the protocol's rules."""

from collections.abc import Callable
from dataclasses import dataclass, field

from rounds_world import NOTHING

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.messages import RoundId, Version
from hf_diloco.protocol.syncer.membership.roster import Recovered
from hf_diloco.protocol.syncer.merging.open_rounds import AcceptUpdate, DiscardRound, MergeRound
from hf_diloco.protocol.syncer.rounds import Action, Rounds


@dataclass
class ObservedLearner:
    """The state of a learner, as inferred from its messages."""

    incarnation: str
    versions: list[Version | None]
    in_flight: list[Version | None]
    linked: bool = True
    left: bool = False
    training: bool = False
    finished: bool = False
    released: bool = False
    steps: int = 0
    step_seconds: float = 1.0
    progressed_at: float | None = None
    to_merge: set[int] = field(default_factory=set)
    is_leaving: bool = False
    leaving_at: float = 0.0
    absent_since: float = 0.0

    def present(self, now: float) -> bool:
        if not self.linked or not self.training or self.released or None in self.versions:
            return False
        if self.finished or self.to_merge:
            return True
        return self.progressed_at is not None and now < self.progressed_at + max(30.0, 10 * self.step_seconds)


@dataclass
class ObservedRound:
    fragment_index: int
    final: bool
    asked: dict[int, float] = field(default_factory=dict)
    answered: set[int] = field(default_factory=set)
    num_participants: int = 0
    quorum_at: float | None = None
    deadlines: dict[int, float] = field(default_factory=dict)


class Oracle:
    """Feeds events to ``Rounds`` and checks the resulting actions against its own model."""

    def __init__(self, config: SyncerConfig, recovered: Recovered | None = None) -> None:
        self.config, self.now = config, 0.0
        self.rounds = Rounds(config, incarnation=2 if recovered else 1, recovered=recovered)
        nothing: list[Version | None] = [None] * config.num_fragments
        self.learners = {  # learners of a resumed run start out disconnected
            who: ObservedLearner("", list(nothing), list(nothing), linked=False, training=True)
            for who in (recovered.known_learners if recovered else ())
        }
        for who in recovered.gone_learners if recovered else ():
            self.learners[who] = ObservedLearner("", list(nothing), list(nothing), linked=False, left=True)
        self.collecting: dict[RoundId, ObservedRound] = {}
        self.known_rounds: list[RoundId] = []
        self.merging: list[MergeRound] = []
        self.participants: dict[RoundId, list[tuple[int, str]]] = {}
        self.num_merges = 0

    def deliver(self, who: int, message: ms.Message) -> None:
        """Deliver a learner's message."""
        update = (who, message) if self._observe(who, message) else None
        self.apply(lambda now: self.rounds.handle(who, message, now), update)

    def apply(self, event: Callable[[float], list[Action]], update: tuple[int, ms.Update] | None = None) -> None:
        """Apply an event and check the resulting actions. If ``update`` is given, assert that it is accepted."""
        t, versions = self.rounds.outer_step, list(self.rounds.current)
        actions = event(self.now)
        assert self.rounds.wake_at is None or self.rounds.wake_at > self.now
        assert self.rounds.outer_step >= t
        assert all(new >= old for new, old in zip(self.rounds.current, versions, strict=True))
        self._check_acceptance(update, actions)
        self._check_closing(actions)
        for action in actions:
            self._take_action(action)
        for open_round in self.rounds.open_rounds.opened.values():
            if open_round.collecting:  # a final round may not have asked any learner yet
                self._round(open_round.id, open_round.fragment_index)
        assert len(self.rounds.open_rounds.opened) <= SyncerConfig().max_open_rounds
        assert {r.id for r in self.rounds.open_rounds.opened.values() if r.collecting} == self.collecting.keys()

    def _observe(self, who: int, message: ms.Message) -> bool:
        """Record a message, and return whether it is an update that the syncer must accept."""
        seen, num_fragments = self.learners.get(who), self.config.num_fragments
        if isinstance(message, ms.Hello):
            if seen is None or seen.left or seen.incarnation != message.incarnation:
                seen = self.learners[who] = ObservedLearner(
                    message.incarnation, [None] * num_fragments, [None] * num_fragments
                )
            if len(message.held) == num_fragments:
                seen.versions = [None if version == NOTHING else version for version in message.held]
            seen.in_flight = [None] * num_fragments
            seen.linked = True
            seen.released = False
            seen.to_merge, seen.is_leaving = set(), False
            self._forget_asks(who)
        if seen is None or not 0 <= getattr(message, "fragment_index", 0) < num_fragments:
            return False
        match message:
            case ms.Goodbye():
                seen.absent_since = self.now if seen.linked else seen.absent_since
                seen.linked, seen.left = False, seen.left or message.for_good
                self._forget_asks(who)
            case ms.Leaving() if seen.linked:
                seen.is_leaving = True
                seen.to_merge, seen.leaving_at = set(range(num_fragments)), self.now
            case ms.Progress() if seen.linked:
                seen.step_seconds = message.step_seconds or seen.step_seconds
                if message.steps > seen.steps:
                    seen.steps, seen.progressed_at = message.steps, self.now
                seen.finished |= message.finished
            case ms.Applied(fragment_index=index, version=version) if seen.in_flight[index] == version:
                seen.in_flight[index], seen.versions[index] = None, version
            case ms.NeedFull(fragment_index=index):
                seen.versions[index], seen.in_flight[index] = message.held, None
            case ms.Update():
                return self._observe_answer(who, seen, message)
        return False

    def _forget_asks(self, who: int) -> None:
        for round in self.collecting.values():
            if who not in round.answered:
                round.asked.pop(who, None)
                round.deadlines.pop(who, None)

    def _observe_answer(self, who: int, seen: ObservedLearner, update: ms.Update) -> bool:
        round = self.collecting.get(update.round)
        if round is None or round.fragment_index != update.fragment_index:
            return False
        if who in round.answered or who not in round.asked:
            return False
        round.answered.add(who)
        if round.asked[who] >= seen.leaving_at:
            seen.to_merge.discard(update.fragment_index)
        return update.steps > 0

    def _check_acceptance(self, update: tuple[int, ms.Update] | None, actions: list[Action]) -> None:
        num_accepted = sum(isinstance(action, AcceptUpdate) for action in actions)
        if self.config.on_arrival == "carry":
            assert num_accepted == (update is not None)
        if num_accepted:
            assert num_accepted == 1
            who, message = update
            self.collecting[message.round].num_participants += 1
            self.participants.setdefault(message.round, []).append((who, message.update_id))

    def _check_closing(self, actions: list[Action]) -> None:
        for action in actions:
            if isinstance(action, ms.Send) and isinstance(action.message, ms.Start):
                self.learners[action.learner_ids[0]].training = True
        merged = {action.round for action in actions if isinstance(action, MergeRound)}
        closed = merged | {action.round for action in actions if isinstance(action, DiscardRound)}
        for round_id, round in list(self.collecting.items()):
            assert (round_id in closed) == self._should_close(round_id, round), (round_id, round, self.now)
            if round_id in closed:
                assert (round_id in merged) == (round.num_participants >= (1 if round.final else self._quorum()))
                del self.collecting[round_id]

    def _quorum(self) -> int:
        num_done = sum(seen.left or seen.finished for seen in self.learners.values())
        num_others = max(len(self.learners), self.config.expected_learners) - num_done
        return max(1, min(self.config.min_quorum, num_others))

    def _should_close(self, round_id: RoundId, round: ObservedRound) -> bool:
        present = {who for who, seen in self.learners.items() if seen.present(self.now)}
        timeout = self.config.link_timeout_seconds
        gone = {who for who, seen in self.learners.items() if seen.training and not seen.linked and not seen.left}
        away = {who for who in gone if self.now < self.learners[who].absent_since + timeout}
        if round.final:
            delivered = {who for who in present if self.rounds.members[who].has_delivered(round.fragment_index)}
            return (present - delivered) | away <= round.answered
        expected = present & round.asked.keys()
        leaving = {who for who in expected if self.learners[who].is_leaving}
        accepted = dict(self.participants.get(round_id, ()))
        expected = {who for who in leaving if self.learners[who].to_merge or who in accepted} or expected
        if 0 < round.num_participants < self._quorum():
            members = self.rounds.members
            return {who for who in present if members[who].may_be_asked(round.fragment_index)} | away <= round.answered
        waiting = expected - round.answered
        if not waiting or not round.num_participants:
            return not waiting
        if round.quorum_at is None:
            round.quorum_at = self.now
        return self.now >= max(self._deadline(who, round_id, round) for who in waiting)

    def _deadline(self, who: int, round_id: RoundId, round: ObservedRound) -> float:
        """Return the deadline of a request. When it expires, an answer that has arrived meanwhile renews it."""
        if self.now < round.deadlines.get(who, self.now):
            return round.deadlines[who]
        member, most = self.rounds.members[who], self.config.max_grace_seconds
        earliest = round.quorum_at + min(max(member.answered_at - round.quorum_at, 0) + member.answer_seconds, most)
        request = member.requests.get(round.fragment_index)
        if request is None or request.round != round_id:  # the round has closed
            return earliest
        assert earliest <= request.deadline <= round.quorum_at + most
        round.deadlines[who] = request.deadline
        return request.deadline

    def _take_action(self, action: Action) -> None:
        match action:
            case ms.Send(learner_ids, ms.Ask() as ask):
                assert learner_ids
                if ask.round not in self.known_rounds:
                    final = self.rounds.open_rounds.opened[ask.fragment_index].final
                    assert final or len(learner_ids) >= self._quorum(), "opened for too few"
                    self.known_rounds.append(ask.round)
                for who in learner_ids:
                    round, seen = self._round(ask.round, ask.fragment_index), self.learners[who]
                    assert who not in round.asked, "asked twice"
                    assert seen.present(self.now), "asked while absent, idle or unhealed"
                    round.asked[who] = self.now
            case MergeRound():
                assert action.version > self.rounds.current[action.fragment_index]
                assert list(action.participants) == self.participants.pop(action.round)
                self.merging.append(action)
                self.num_merges += 1
            case DiscardRound():
                self.participants.pop(action.round, None)
            case ms.Send(learner_ids, ms.Publication(fragment_index=index, base=base, version=version)):
                open_round = self.rounds.open_rounds.opened.get(index)
                assert open_round is None or open_round.collecting, "a value that may have been replaced already"
                for who in learner_ids:
                    seen = self.learners[who]
                    assert seen.linked
                    assert seen.in_flight[index] is None, "two publications under way"
                    assert base is None or base == seen.versions[index]
                    seen.in_flight[index] = version
            case ms.Send((who,), ms.Released()):
                seen = self.learners[who]
                assert seen.versions == self.rounds.current
                seen.released = True

    def _round(self, round_id: RoundId, fragment_index: int) -> ObservedRound:
        if round_id not in self.collecting:
            final = self.rounds.open_rounds.opened[fragment_index].final
            self.collecting[round_id] = ObservedRound(fragment_index, final)
        return self.collecting[round_id]
