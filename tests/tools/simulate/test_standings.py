"""Tests in virtual time that the work of each machine decides who takes part, and not only its link."""

import math
from functools import partial

import pytest
from pairs.jobs import Incident, Job, Machine
from pairs.runs import JobRun

from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.syncer.membership.member_states import Activity, Standing

pytestmark = pytest.mark.fast


def machine(upload_seconds=0.0, **fields):
    fields = {"step_seconds": 1.0, "num_examples": 10_000, **fields}
    return Machine(upload_seconds=upload_seconds, download_seconds=upload_seconds / 5, **fields)


def start(*machines, unit="epochs", length=1):
    return JobRun(Job(unit=unit, length=length, machines=machines, num_fragments=4))


def standings_until(run, seconds):
    """Return the successive standings of learner 1."""
    history = [Standing.COUNTS]
    for until in range(math.ceil(run.now) + 1, seconds):
        run.run(until)
        if (standing := run.syncer.rounds.members[1].standing) is not history[-1]:
            history.append(standing)
    return history


@pytest.mark.parametrize(("speed", "is_kept"), [(1.0, False), (1.1, True), (4.0, True)])
def test_machine_displaces_no_more_work_than_it_brings(speed, is_kept):
    run = start(machine(step_seconds=speed), machine(1600))
    assert standings_until(run, 130) == [Standing.COUNTS, *[Standing.TOO_SLOW] * (not is_kept)]
    assert run.link_plan.interval == pytest.approx(250 if is_kept else 24, rel=0.15)


def test_slow_links_are_kept_if_they_are_stronger_together():
    run = start(machine(batch_size=3), machine(1600, batch_size=2), machine(1600, batch_size=2))
    assert standings_until(run, 90) == [Standing.COUNTS]
    assert run.link_plan.pace_setters == {0, 1, 2}


def test_machine_that_comes_late_displaces_no_other():
    run = start(machine(start_seconds=90), machine(1600))
    assert standings_until(run, 130) == [Standing.COUNTS]


def test_only_reader_of_a_dataset_is_merged_however_slow_its_link():
    run = start(machine(num_examples=80), machine(1500, dataset="own", num_examples=40))
    run.run(2000)
    assert run.is_over
    assert [dataset.num_unread for dataset in run.syncer.data.coverage()] == [0, 0]


@pytest.mark.parametrize("kind", ["pause", "preemption"])
def test_learner_that_is_set_aside_does_not_spend_the_schedule(kind):
    run = start(machine(incident=Incident(kind, 70, 70)), machine(1800), unit="steps", length=150)
    run.run(2000)
    assert run.is_over
    assert run.syncer.ledger.tokens_merged >= 150


def test_learner_that_has_taken_over_stays_when_the_other_returns():
    run = start(machine(incident=Incident("crash", 90, 50)), machine(1600))
    assert standings_until(run, 160) == [Standing.COUNTS, Standing.TOO_SLOW, Standing.COUNTS]


@pytest.mark.parametrize("unit", ["steps", "tokens", "recipe steps"])
def test_learner_that_stands_by_completes_the_run_if_the_other_quits(unit):
    run = start(machine(incident=Incident("quit", 70)), machine(400), unit=unit, length=100 if unit == "steps" else 140)
    run.run(69)
    assert run.syncer.rounds.members[1].activity is Activity.STANDING_BY
    run.run(400)
    assert run.is_over
    assert run.processes[1].milestones.last_step_at > 80
    assert run.syncer.rounds.workload.share() == pytest.approx(1, abs=0.01)


def test_learner_that_stands_by_does_not_train_after_an_early_stop():
    run = start(machine(), machine(400), unit="steps", length=100)
    run.run(69)
    run.processes[0].exit()
    run.after(0.0, partial(run.receive, run.processes[0], ms.Goodbye(reason="", is_early_stop=True), None))
    run.run(400)
    assert run.is_over
    assert run.processes[1].milestones.last_step_at < 69


def test_tokens_are_trained_again_if_their_last_upload_fails():
    run = start(machine(300), machine(300, incident=Incident("crash", 75)), unit="tokens", length=120)
    run.run(74)
    assert [member.activity for member in run.syncer.rounds.members.values()] == [Activity.STANDING_BY] * 2
    run.run(400)
    assert run.is_over
    assert run.syncer.ledger.account(1).tokens_lost > 10
    assert run.syncer.ledger.tokens_merged >= 120


@pytest.mark.parametrize(
    ("unit", "length", "batch_size", "waits"),
    [("tokens", 70, 3, True), ("tokens", 70, 1, False), ("epochs", 1, 3, False)],
)
def test_short_run_waits_for_a_long_evaluation_only_if_much_work_would_be_lost(unit, length, batch_size, waits):
    pausing = machine(num_examples=70, batch_size=batch_size, incident=Incident("pause", 11.5, 400))
    run = start(machine(num_examples=70, step_seconds=1.1), pausing, unit=unit, length=length)
    run.run(1000)
    assert (run.saved_at > 400) == waits
    assert run.syncer.rounds.workload.share() > 0.95


@pytest.mark.parametrize("kind", ["pause", "preemption", "crash"])
def test_run_waits_for_the_only_reader_of_a_dataset(kind):
    site = machine(dataset="own", num_examples=20, incident=Incident(kind, 10, 1000))
    run = start(machine(num_examples=20), site)
    run.run(2000)
    assert [dataset.num_unread for dataset in run.syncer.data.coverage()] == [0, 0]


@pytest.mark.parametrize(("hung_seconds", "is_complete"), [(3400, True), (3800, False)])
def test_only_reader_that_hangs_gets_an_hour_too(monkeypatch, hung_seconds, is_complete):
    monkeypatch.setattr(JobRun, "_report_alive", lambda *_, **__: None)
    pause = Incident("pause", 200, hung_seconds)
    site = machine(step_seconds=40, dataset="own", num_examples=10, incident=pause)
    run = start(machine(step_seconds=40, num_examples=10), site)
    run.run(5000)
    assert run.is_over
    assert all(dataset.num_unread == 0 for dataset in run.syncer.data.coverage()) == is_complete


def test_learner_is_not_set_aside_for_one_whose_link_is_still_being_measured():
    size = {"num_examples": 4000}
    run = start(machine(**size), machine(1800, batch_size=4, **size), machine(3400, batch_size=4, **size))
    run.run(60)
    _, slow, slower = (run.syncer.rounds.members[who] for who in range(3))
    assert (slow.upload_meter.is_probing, slower.upload_meter.is_probing) == (False, True)
    assert slow.standing is Standing.COUNTS


def test_survivor_keeps_the_small_format():
    run = start(machine(260, num_examples=160), machine(260, num_examples=160, incident=Incident("quit", 40)))
    run.run(2000)
    assert run.link_plan.uploads[0].wire_format == "int2"
    assert run.saved_at - run.processes[0].milestones.last_step_at < 60


@pytest.mark.parametrize("is_early_stop", [True, False])
def test_learner_that_is_set_aside_takes_over_unless_the_training_is_done(is_early_stop):
    run = start(machine(), machine(1600))
    assert standings_until(run, 100)[-1] is Standing.TOO_SLOW
    num_examples = run.models[1].num_examples
    run.processes[0].exit()
    run.after(0.0, partial(run.receive, run.processes[0], ms.Goodbye(reason="", is_early_stop=is_early_stop), None))
    run.run(115)
    assert run.is_over == is_early_stop
    assert (run.models[1].num_examples == num_examples) == is_early_stop


@pytest.mark.parametrize("first_upload", [0, 1040])
def test_four_home_links_are_merged_together(first_upload):
    run = start(machine(first_upload), *[machine(1040)] * 3)
    assert standings_until(run, 70) == [Standing.COUNTS]
    assert run.link_plan.pace_setters == {0, 1, 2, 3}
