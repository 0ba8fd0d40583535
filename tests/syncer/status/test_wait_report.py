"""Tests in virtual time that a long wait reaches the status, the tape and the learners that wait."""

import math
from unittest.mock import Mock

import pytest
from pairs.jobs import Incident, Job, Machine
from pairs.runs import JobRun

from hf_diloco import SyncerConfig
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.membership.members import Member
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.protocol.syncer.view import RoundsView
from hf_diloco.protocol.wait_reason import Wait, WaitReason
from hf_diloco.storage.status_file import Status
from hf_diloco.syncer.monitoring.formatting import brief_lines
from hf_diloco.syncer.status.wait_report import WaitReport

pytestmark = pytest.mark.fast


class LostSite(JobRun):
    """A run whose learner 1 has its own data and is lost after 5 s. Learner 0 is done after about 20 s."""

    def __init__(self, kind, away_seconds=math.inf):
        self.told, self.wait_events = [], []
        fields = {"step_seconds": 1.0, "num_examples": 20, "upload_seconds": 0.0, "download_seconds": 0.0}
        machines = Machine(**fields), Machine(**fields, dataset="own", incident=Incident(kind, 5, away_seconds))
        super().__init__(Job(unit="epochs", length=1, machines=machines, num_fragments=2))

    def send(self, learner_ids, message, payload=None):
        if isinstance(message, ms.Waiting):
            self.told.append((learner_ids, message.text))
        super().send(learner_ids, message, payload)

    def _record(self, kind, **fields):
        if kind in ("wait", "waited") and fields["reason"] == "only_reader":
            self.wait_events.append(fields)
        super()._record(kind, **fields)

    def status_at(self, seconds):
        self.run(seconds)
        status = Status(state="training", ends_in_seconds=66, progress=self.syncer.rounds.workload.share())
        self.syncer.wait_report.describe(status, self.now)
        return status


def test_time_left_follows_the_speed_since_a_site_has_returned():
    run = LostSite("crash", away_seconds=95)
    estimates = [run.status_at(seconds).ends_in_seconds for seconds in range(1, 109)]
    asked_at = run.now
    run.run()
    assert estimates[15] is not None
    assert set(estimates[40:95]) == {None}
    assert estimates[-1] == pytest.approx(run.saved_at - asked_at, rel=0.5)


def test_time_left_does_not_count_the_work_of_an_outage_as_speed():
    members = [Member(0, "a", [], linked_at=1), Member(1, "b", [], linked_at=2)]
    report = WaitReport(Mock(**{"members.connected.return_value": members}), Mock(), Mock(), Mock())
    for now in range(3, 20):
        # Each learner has trained 20 % of the run while the syncer was down, and reports that after its next step.
        reporting = members[: (now >= 5) + (now >= 8)]
        for member in reporting:
            member.progressed_at = now
        status = Status(progress=0.2 * len(reporting) + now / 1000)
        report.describe(status, now)
    assert status.ends_in_seconds == pytest.approx(1000 * (1 - status.progress))


@pytest.mark.parametrize("kind", ["crash", "preemption"])
def test_hour_of_waiting_for_a_lost_site_is_shown(kind):
    run = LostSite(kind)
    assert not run.status_at(15).waits, "the other learner still trains"
    brief = run.status_at(27)
    assert ([wait.reason for wait in brief.waits], brief.wait_notes, run.told) == (["only_reader"], [], [])

    headline, note, *_ = brief_lines(run.status_at(45))
    assert "left" not in headline
    ((learner_ids, told),) = run.told
    assert learner_ids == [0]
    for text in (note, told):
        assert "0:59:" in text
        assert f"`hf-diloco evict {run.syncer.evictions.run_path} 1`" in text

    run.run(4000)
    assert run.saved_at == pytest.approx(3605, rel=0.03)
    began, ended = run.wait_events
    assert began["max_seconds"] == pytest.approx(3583, abs=5)
    assert ended["lasted_seconds"] == pytest.approx(3584, abs=5)


@pytest.mark.parametrize(("step_seconds", "shown_at"), [(1, 60), (60, 600)])
def test_wait_for_a_healthy_learner_is_shown_after_a_minute_or_ten_steps(step_seconds, shown_at):
    rounds, status = Rounds(SyncerConfig()), Status()
    rounds.members[0] = Member(0, "a", [], step_seconds=step_seconds)
    rounds.waits = [Wait(0, WaitReason.LAST_STEPS)]
    report = WaitReport(RoundsView(rounds), Mock(), Mock(), Mock(reasons={}))
    for now in (0, shown_at - 1, shown_at):
        report.update(now)
        report.describe(status, now)
        assert len(status.wait_notes) == (now == shown_at)


def test_wait_for_an_evaluation_is_shown_before_it_expires():
    machine = Machine(step_seconds=1.0, num_examples=100)
    pausing = Machine(step_seconds=1.0, num_examples=100, incident=Incident("pause", 40, 200))
    run, status = JobRun(Job(unit="steps", length=50, machines=(machine, pausing), num_fragments=2)), Status()
    run.run(95)
    run.syncer.wait_report.describe(status, run.now)
    (note,) = status.wait_notes
    assert "to end a pause" in note
    assert f"`hf-diloco evict {run.syncer.evictions.run_path} 1`" in note
