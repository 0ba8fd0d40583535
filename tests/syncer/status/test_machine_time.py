"""Tests what the summary and the report say about the machines' time and about missing training."""

from pathlib import Path

import pytest

from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.launcher.outcome import RunResult, caveats, progress_lines
from hf_diloco.storage.resume_command import RunCommands
from hf_diloco.storage.status_file import LearnerStatus, Status
from hf_diloco.syncer.status.completeness import assess
from hf_diloco.syncer.status.machine_time import machine_time, machine_time_line
from hf_diloco.syncer.status.run_clock import RunClock
from hf_diloco.syncer.status.shortfall import shortfall_lines
from hf_diloco.tools.report.timeline import Timeline

pytestmark = pytest.mark.fast

FINISHED = RunResult(finished=True, failed_learners={}, model_dir=Path("my run/model"), resumable=False)


def learner(merged_seconds, lost_seconds=0, speed=10, state="left"):
    """Return a learner that has started for 10 s, and then trained."""
    seconds = merged_seconds + lost_seconds
    return LearnerStatus(
        state=state,
        tokens_trained=speed * seconds,
        tokens_merged=speed * merged_seconds,
        tokens_lost=speed * lost_seconds,
        mean_tokens_per_second=speed,
        starting_seconds=10,
        training_seconds=seconds,
    )


def status_of(*learners, **fields):
    return Status(
        state="finished",
        address="host:1",
        merges=9,
        run_seconds=100,
        peak_learners=2,
        learners=list(learners),
        **fields,
    )


def test_summary_and_report_show_a_machine_that_died_halfway():
    status = status_of(learner(90), learner(36, lost_seconds=4), outer_step=90, total_steps=90, tokens_planned=1800)
    timeline = Timeline()
    timeline.use_totals_of(status, Path("my run"))
    line = "Time of 2 machines: 63% merged, 2% lost, 25% absent, 10% starting or waiting"
    assert line in progress_lines(FINISHED, status, 0)
    assert (timeline.payoff[0], timeline.goodput) == (line, pytest.approx(0.63))
    cause, remedy = timeline.warnings
    assert cause.startswith("Progress was lost")
    assert remedy.startswith("30.0% of the planned training is missing.")
    assert "`hf-diloco syncer --extend --total-steps 117 --listen host:1 --run-dir 'my run'`" in remedy
    assert remedy.endswith("(max_steps) to 117.")
    assert remedy in caveats(FINISHED, status, [1])


def test_learner_that_returned_after_a_preemption_has_missed_steps():
    status = status_of(learner(90), learner(54), outer_step=90, total_steps=90, tokens_planned=1800)
    assert "is missing" not in " ".join(caveats(FINISHED, status, []))
    status.learners[1].has_missed_steps = True
    assert "20.0% of the planned training is missing" in " ".join(caveats(FINISHED, status, []))


def test_slow_machine_and_replacement_waste_only_their_start():
    time = machine_time(status_of(learner(90, speed=1), learner(40), learner(40)))
    assert (time.merged, time.absent, time.waiting) == pytest.approx((0.85, 0, 0.15))


def test_machines_are_not_absent_while_the_syncer_alone_writes_the_model(tmp_path):
    clock = RunClock(tmp_path / "clock.json")
    clock.start(0)
    clock.read(10, [learner(0, state="absent")])
    clock.begin_saving()
    clock.read(50, [learner(40, state="finished")])
    clock.stop(100)
    time = machine_time(status_of(learner(40), learner(20), saving_seconds=clock.saving_seconds))
    assert (time.merged, time.absent, time.waiting) == pytest.approx((0.6, 0.2, 0.2))


def test_time_is_unknown_without_a_measured_speed():
    assert "unknown" in machine_time_line(status_of(LearnerStatus(tokens_trained=5, tokens_merged=5)))


def test_peak_counts_connected_learners_and_survives_a_restart(tmp_path):
    for states in (("training", "joining", "absent", "left"), ("training",)):
        clock = RunClock(tmp_path / "clock.json")
        clock.resume(Status(), 0)
        clock.start(0)
        clock.read(1, [learner(1, state=state) for state in states])
        assert clock.peak_learners == 2


@pytest.mark.parametrize(("merged_seconds", "expected"), [(94, True), (96, False)])
@pytest.mark.parametrize("plan", ["total_tokens", "tokens_planned"])
def test_summary_and_report_warn_of_a_shortfall_above_five_percent(plan, merged_seconds, expected):
    status = status_of(learner(merged_seconds, lost_seconds=4), outer_step=9, total_steps=9, **{plan: 1000})
    timeline = Timeline()
    timeline.use_totals_of(status, Path("my run"))
    assert timeline.warnings == caveats(FINISHED, status, [])
    assert bool(timeline.warnings) is expected


@pytest.mark.parametrize(("merged_seconds", "expected"), [(99, True), (100, False)])
def test_run_that_a_script_has_stopped_is_short_of_any_rest(merged_seconds, expected):
    status = status_of(learner(merged_seconds), total_tokens=1000, stopped_early=True)
    assert bool(assess(status).shortfall) is expected


@pytest.mark.parametrize(
    "fields",
    [
        {"total_tokens": 1000},
        {"recipe_steps": 80, "progress": 0.5},
        {"outer_step": 40, "total_steps": 80, "tokens_planned": 1000},
        {"outer_step": 40, "total_steps": 80, "total_epochs": 1, "progress": 0.5},
    ],
)
def test_run_that_ended_early_only_has_to_be_reopened(fields):
    commands = RunCommands(Path("run"), "host:1", ["launch", "--resume", "a.py"])
    _, remedy = shortfall_lines(status_of(learner(50), **fields), commands)
    assert remedy.startswith("50.0% of the planned training is missing.")
    assert remedy.endswith("To train the rest, run `hf-diloco launch --resume a.py`.")


@pytest.mark.parametrize("is_evicted", [True, False])
def test_remedy_for_a_lost_site_admits_it_again_if_it_was_evicted(is_evicted):
    coverage = tuple(Coverage(dataset=str(who), learner_ids=(who,), num_trained=9, num_unread=who) for who in (0, 1))
    status = status_of(learner(90), LearnerStatus(learner_id=1, evicted=is_evicted), coverage=coverage, total_epochs=1)
    (remedy,) = caveats(FINISHED, status, [])
    assert "`hf-diloco syncer --extend --listen host:1 --run-dir 'my run'`" in remedy
    assert ("`hf-diloco evict 'my run' 1 --undo`" in remedy) is is_evicted


@pytest.mark.parametrize(("lost_seconds", "text"), [(0, ", 0% lost"), (0.5, ", under 1% lost")])
def test_small_loss_is_not_rounded_to_nothing(lost_seconds, text):
    assert text in machine_time_line(status_of(learner(90), learner(80, lost_seconds)))
