"""Tests for what the syncer does about a learner that is connected but takes no steps."""

from unittest.mock import Mock

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.protocol.messages import Evaluated
from hf_diloco.protocol.syncer.ending.stages import RunPhase
from hf_diloco.protocol.syncer.membership.hangs import Hangs, only_stalled_remain
from hf_diloco.protocol.syncer.membership.member_states import Event, Instruction
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.protocol.syncer.warning import Warn
from hf_diloco.syncer.learners import evaluation

pytestmark = pytest.mark.fast


class Run:
    """Learner 0 is asked to evaluate at time 0, and takes no further step. Learner 1 takes one each second."""

    def __init__(self, monkeypatch, step_seconds=1.0):
        self.now = 0
        monkeypatch.setattr(evaluation, "time", Mock(monotonic=lambda: self.now))
        self.members = {
            who: Member(who, "a", [], instruction=Instruction.TRAIN, progressed_at=0.0, step_seconds=step_seconds)
            for who in (0, 1)
        }
        rounds = Mock(members=self.members, phase=RunPhase.TRAINING, config=Mock(eval_every=100))
        rounds.present = lambda now: [member for member in self.members.values() if member.present(now)]
        self.tape = Mock()
        self.rounds = Rounds(SyncerConfig())
        self.rounds.members.update(self.members)
        self.hangs = self.rounds.hangs
        self.warnings = []
        self.rounds.review(0, 0)
        self.evaluations = evaluation.EvaluationSchedule(rounds, Mock(), self.tape, Mock(), Mock(), 0)
        self.evaluations.request_if_due(100)

    def evaluator_at(self, until, *, is_alive=False):
        while self.now < until:
            self.now += 1
            self.members[1].progressed_at = self.now
            if is_alive:
                self.rounds.review(0, self.now)
            self.warnings += [action for action in self.rounds.tick(self.now) if isinstance(action, Warn)]
            self.evaluations.withdraw_if_stuck(self.hangs.hung, self.now)
            self.evaluations.request_if_due(100 + self.now)
        return self.evaluations.evaluator


def test_evaluation_moves_on_if_the_learner_never_begins_it(monkeypatch):
    run = Run(monkeypatch)
    assert [run.evaluator_at(29), run.evaluator_at(30)] == [0, 1]


@pytest.mark.parametrize(("step_seconds", "limit"), [(1, 300), (80, 800)])
def test_long_evaluation_is_kept_until_it_hangs(monkeypatch, step_seconds, limit):
    run = Run(monkeypatch, step_seconds)
    run.evaluations.confirm(0)
    assert run.evaluator_at(3600, is_alive=True) == run.evaluator_at(3600 + limit - 1) == 0
    assert not run.warnings
    assert run.evaluator_at(3600 + limit) == run.evaluator_at(5600) == 1
    (warning,) = run.warnings
    assert warning.text.startswith("Learner 0 appears to hang")
    assert run.hangs.notes(run.now) == {0: "hung: no progress for 2000 s"}
    run.rounds.review(0, run.now)
    assert run.hangs.notes(run.now) == {}


@pytest.mark.parametrize(("step_seconds", "limit"), [(1, 300), (100, 1000)])
def test_first_step_may_take_as_long_as_ten_of_the_other_learners(step_seconds, limit):
    new = Member(0, "a", [], instruction=Instruction.TRAIN, alive_at=0.0)
    hangs = Hangs({0: new, 1: Member(1, "b", [], progressed_at=0.0, step_seconds=step_seconds)})
    hangs.record_progress(0, 0.0)
    assert [hangs.check(limit - 1), hangs.check(limit)] == [{}, {0: limit}]


def test_export_waits_for_working_learners_only(monkeypatch):
    run = Run(monkeypatch)
    run.evaluator_at(60)
    assert not only_stalled_remain(run.members, run.now)
    run.members[1].transition(Event.RELEASE_SENT)
    assert only_stalled_remain(run.members, run.now)


def test_evaluations_go_on_after_losses_that_are_not_finite_with_one_warning(monkeypatch):
    run = Run(monkeypatch, step_seconds=1.0)
    for step in (100, 200, 300):
        assert run.evaluations.evaluator is not None
        run.evaluations.end(run.evaluations.evaluator, Evaluated(outer_step=step, loss=None, score=None), step)
        run.evaluations.request_if_due(step + 100)
    assert run.tape.warn.call_count == 1
