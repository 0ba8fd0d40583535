"""Seeded random runs by tokens, whose learners are cut off or die near the end, so that the others stand by."""

import math
import random

import pytest
from rounds_by_hand import Syncer

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.length import Count, Tokens, WorkDone
from hf_diloco.protocol.syncer.ending.stages import RunPhase, SaveFinal
from hf_diloco.protocol.syncer.membership.member_states import FINISHED, LINKED, Activity, Instruction
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.protocol.wait_reason import WaitReason

pytestmark = pytest.mark.fast

BUDGET, NUM_LEARNERS, MAX_EVENTS = 40, 3, 5000
SEEDS = range(12)


class TokenRun(Syncer):
    """Learners that train one token per step, and act in a random order."""

    def __init__(self, seed):
        self.trace = []
        super().__init__(NUM_LEARNERS, link_timeout_seconds=4)
        self.rng = random.Random(seed)
        self.members = self.rounds.members
        self.lost_at_tokens = BUDGET - self.rng.randrange(1, 6)
        self.returns_at = math.inf
        self.stood_by, self.recalled = set(), set()

    def send(self, who, message):
        super().send(who, message)
        self.trace.append([action for action in self.actions if not isinstance(action, SaveFinal)])
        return self

    def count(self):
        merged = sum(member.settled_steps for member in self.members.values())
        pending = {who: member.steps - member.settled_steps for who, member in self.members.items()}
        self.rounds.record_work(Tokens(BUDGET), WorkDone(tokens=Count(merged, pending)), BUDGET)
        return self.rounds.workload.done.tokens.total

    def report(self, member):
        who = member.learner_id
        if member.instruction is Instruction.STOP:
            self.step(who, member.global_step, finished=True)
            return
        is_waiting = member.stands_by or self.count() >= BUDGET
        if not is_waiting:
            self.recalled |= self.stood_by & {who}
            self.step(who, member.global_step + 1)
        self.rounds.instruct(who, self.now, is_waiting=is_waiting, has_step_left=self.count() < BUDGET)
        if member.activity is Activity.STANDING_BY:
            self.stood_by.add(who)

    def upload(self, member):
        index, request = next(iter(member.requests.items()))
        num_steps = member.steps - member.fragments[index].merged_steps
        update = ms.Update(
            round=request.round, fragment_index=index, update_id=f"{member.learner_id}/{request.round.number}",
            steps=num_steps, tokens=num_steps, at_step=member.steps, anchor=self.rounds.current[index],
            wire_format="fp32", held_seconds=0.0,
        )  # fmt: skip
        self.send(member.learner_id, update)

    def advance(self):
        self.now += 0.05
        if self.now >= (self.rounds.wake_at or math.inf):
            self.tick(self.now)
        if self.count() >= self.lost_at_tokens:
            self.lost_at_tokens, self.returns_at = math.inf, self.now + self.rng.choice([3, math.inf])
            self.step(0, self.members[0].global_step + 1).lose(0)
        if self.now >= self.returns_at:
            self.returns_at = math.inf
            self.join(0, held=tuple(held.version for held in self.members[0].fragments))
        member, action = self.rng.choice(self.members.connected()), self.rng.choice(["report", "upload", "apply"])
        if action == "report" and member.activity not in FINISHED:
            self.report(member)
        elif action == "upload" and member.requests:
            self.upload(member)
        else:
            self.merge_all().acknowledge(member.learner_id)

    def check_waits(self):
        waits = self.rounds.waits
        assert waits or self.rounds.phase is not RunPhase.TRAINING
        assert all((self.rounds.wake_at or math.inf) <= wait.until for wait in waits)
        lost = self.members[0]
        if self.stood_by and lost.connection not in LINKED and self.members.may_return(self.now):
            assert (0, WaitReason.DELIVERY) in [wait[:2] for wait in waits]

    def run(self):
        for _ in range(MAX_EVENTS):
            self.advance()
            self.check_waits()
            if self.rounds.phase is RunPhase.SAVING:
                return self
        pytest.fail(f"the run still waits for {self.rounds.waits}")


@pytest.fixture(scope="module")
def runs():
    return [TokenRun(seed).run() for seed in SEEDS]


def test_learners_that_stand_by_repeat_lost_work(runs):
    for run in runs:
        num_merged = sum(member.settled_steps for member in run.members.values())
        # The syncer rounds to the nearest step of all learners.
        assert num_merged == pytest.approx(BUDGET, abs=NUM_LEARNERS / 2)
    assert any(run.recalled for run in runs)
    assert any(run.stood_by and not run.recalled for run in runs)


def test_routine_messages_have_the_actions_of_a_visit_to_every_learner(runs, monkeypatch):
    monkeypatch.setattr(Rounds, "_is_routine", lambda *_: False)
    for seed, run in zip(SEEDS, runs, strict=True):
        assert TokenRun(seed).run().trace == run.trace


def test_routine_message_computes_nothing_about_other_learners():
    syncer = Syncer(8).step(0, 2).step(1, 2)
    reads = set()

    class Watched(Member):
        def __getattribute__(self, name):
            reads.add(name)
            return super().__getattribute__(name)

    for who in range(3, 8):
        syncer.rounds.members[who].__class__ = Watched
    syncer.step(2, 2)
    # The clock and the next deadline each read one field of every learner.
    assert reads <= {"global_step", "requests"}
    assert syncer.rounds.members[2].global_step == 2
