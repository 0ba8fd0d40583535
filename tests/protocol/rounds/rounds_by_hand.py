"""Helpers for driving the syncer's state machine one event at a time."""

from rounds_learner import make_hello

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.messages import Version
from hf_diloco.protocol.syncer.rounds import Rounds

FIRST = Version(1, 0)


def make_progress(global_step, steps, step_seconds, finished):
    return ms.Progress(global_step=global_step, steps=steps, tokens=steps, step_seconds=step_seconds, finished=finished)


def make_update(round, fragment_index, update_id, steps, anchor, held_seconds=0.0):
    return ms.Update(
        round=round, fragment_index=fragment_index, update_id=update_id, steps=steps, tokens=steps, anchor=anchor,
        wire_format="fp32", held_seconds=held_seconds,
    )  # fmt: skip


class Syncer:
    """A wrapper around the ``Rounds`` state machine, with a manual clock and a chainable method for each event."""

    def __init__(self, num_learners=0, num_epochs=None, **settings):
        settings = {"num_fragments": 2, "sync_every": 4, "expected_learners": max(num_learners, 1), **settings}
        self.rounds = Rounds(SyncerConfig(**settings), num_epochs=num_epochs)
        self.now = 0.0
        self.actions = []
        if num_learners:
            for who in range(num_learners):
                self.join(who)
            self.save()
            for who in range(num_learners):
                while not self.rounds.members[who].healed:  # not all fragments are sent at once
                    self.heal(who)
            for who in range(num_learners):
                self.step(who, 1)

    def send(self, who, message):
        self.actions = self.rounds.handle(who, message, self.now)
        return self

    def got(self, *kinds):
        """Return the actions and messages of the given types that the last event produced."""
        return [action for action in self.actions if isinstance(getattr(action, "message", action), kinds)]

    def recipients(self, kind):
        """Return the recipients of the latest messages of this type."""
        return [who for learner_ids, _ in self.got(kind) for who in learner_ids]

    def tick(self, time):
        self.now = time
        self.actions = self.rounds.tick(time)
        return self

    def save(self):
        self.actions = self.rounds.saved(self.now)
        return self

    def join(self, who, incarnation="a", held=(), g=0):
        return self.send(who, make_hello(incarnation, g, held))

    def lose(self, who, permanently=False):
        return self.send(who, ms.Goodbye(reason="", for_good=permanently))

    def acknowledge(self, who, fragment=None):
        """Acknowledge all merged fragments that were sent to a learner, or only the given fragment."""
        for index, held in enumerate(self.rounds.members[who].fragments):
            if held.in_flight and fragment in (None, index):
                self.send(who, ms.Applied(fragment_index=index, version=held.in_flight, digest=""))
        return self

    heal = acknowledge

    def step(self, who, g, finished=False, step_seconds=1.0):
        steps = self.rounds.members[who].steps + (not finished)
        return self.send(who, make_progress(g, steps, step_seconds, finished))

    def open_round(self, fragment):
        return self.rounds.open_rounds.opened[fragment].id

    def answer(self, who, round, fragment=0, steps=4, anchor=None, update_id=None):
        anchor = anchor or self.rounds.current[fragment]
        return self.send(who, make_update(round, fragment, update_id or f"{who}/{round.number}", steps, anchor))

    def merge_all(self):
        """Complete all merges in progress."""
        for round in list(self.rounds.open_rounds.opened.values()):
            if not round.collecting:
                self.actions = self.rounds.merged(round.id, self.now)
        return self


def asked(syncer):
    return [(ask.fragment_index, learner_ids) for learner_ids, ask in syncer.got(ms.Ask)]


def unanswered(rounds, round):
    """Return the learners that a round has asked and that have yet to answer."""
    return sorted(who for who, one in rounds.members.items() if round.has_asked(one) and who not in round.answered)


def at_first_round(num_learners=2, **settings):
    """Create a syncer that has requested fragment 0 from all learners at step 4, and return it with the round id."""
    syncer = Syncer(num_learners, **settings)
    syncer.step(0, 2)
    for who in range(1, num_learners):
        syncer.step(who, 4)
    syncer.step(0, 4)
    round = syncer.rounds.open_rounds.opened[0]
    assert unanswered(syncer.rounds, round) == list(range(num_learners))
    if 1 in syncer.rounds.open_rounds.opened:  # not relevant to these tests
        finish_round(syncer, 1, range(num_learners))
    return syncer, round.id


def finish_round(syncer, fragment, who, steps=4):
    round = syncer.open_round(fragment)
    for learner_id in who:
        syncer.answer(learner_id, round, fragment, steps=steps)
    syncer.merge_all()
    for learner_id in who:
        syncer.acknowledge(learner_id)
