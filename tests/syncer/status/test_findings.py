"""Tests for the lines that tell the user whether a run paid off."""

import time
from dataclasses import replace
from html import escape

import msgspec
import pytest
from support.tapes import lines
from typer.testing import CliRunner

from hf_diloco.cli.app import make_app
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.overlap.estimate import Overlap
from hf_diloco.launcher.outcome import RunResult, caveats, progress_lines
from hf_diloco.storage.catalog.scores import ScriptScore
from hf_diloco.storage.status_file import LearnerStatus, Status, write_status
from hf_diloco.syncer.status.completeness import is_incomplete
from hf_diloco.syncer.status.findings import payoff_lines
from hf_diloco.syncer.status.run_clock import RunClock
from hf_diloco.syncer.status.shortfall import left_out_lines
from hf_diloco.tools.report.page import page
from hf_diloco.tools.report.timeline import Timeline

pytestmark = pytest.mark.fast

FINISHED = RunResult(finished=True, failed_learners={}, model_dir=None, resumable=False)


def status_of(merged=(1000, 3000), **changes):
    rows = [
        LearnerStatus(learner_id=who, tokens_trained=tokens, tokens_merged=tokens, mean_tokens_per_second=tokens / 150)
        for who, tokens in enumerate(merged)
    ]
    values = {"state": "finished", "merges": 72, "num_fragments": 24, "run_seconds": 160.0, "learners": rows}
    return Status(**values | changes)


def two_datasets(num_trained):
    own = Coverage(dataset="b", learner_ids=(1,), num_trained=num_trained, num_unread=2000 - num_trained)
    return Coverage(dataset="a", learner_ids=(0,), num_trained=500, num_unread=0), own


def test_summary_and_report_begin_with_what_was_left_out_and_agree_on_the_payoff():
    status = status_of(coverage=two_datasets(0), merges=60)
    summary = progress_lines(FINISHED, status, seconds=20)
    assert summary[0].startswith("The run has finished after 0:02:40")
    assert summary[1] == "The dataset of learner 1 was left out: none of its examples were merged."
    assert summary[3] == "Merged work of learners 0, 1: 25%, 75%"
    timeline = Timeline().read(lines(2, 5))
    timeline.use_totals_of(status)
    top = page(timeline, "run").partition('<div class="numbers">')[0]
    for text in ("trained for 0:02:40", summary[1], summary[3], "merged only 2.5 times"):
        assert escape(text) in top


def test_unread_examples_are_left_out_only_in_a_finished_run_by_epochs():
    (line,) = left_out_lines(status_of(coverage=two_datasets(1500), total_epochs=1))
    assert line == "Part of the dataset of learner 1 was left out: 500 of 2,000 examples were not merged."
    assert not left_out_lines(status_of(coverage=two_datasets(2000), total_epochs=1))
    assert not left_out_lines(status_of(coverage=two_datasets(1500), total_epochs=1, state="stopped"))
    assert not left_out_lines(status_of(coverage=two_datasets(1500)))


@pytest.mark.parametrize("has_joined", [False, True])
@pytest.mark.parametrize(
    ("num_trained", "changes", "expected"), [(500, {}, False), (501, {}, True), (500, {"total_epochs": 1}, True)]
)
def test_unread_partition_is_judged_alike_whether_or_not_its_reader_joined(has_joined, num_trained, changes, expected):
    read = Coverage(dataset="a", learner_ids=(0,), num_examples=500, num_trained=num_trained, num_unread=0)
    unread = Coverage(dataset="b", learner_ids=(1,), num_examples=500, num_unread=500)
    merged, coverage = ((1000, 0), (read, unread)) if has_joined else ((1000,), (read,))
    assert is_incomplete(status_of(merged, num_partitions=2, coverage=coverage, **changes)) == expected


@pytest.mark.parametrize(
    ("num_unread", "num_of_other", "state", "expected"),
    [
        (101, 501, "absent", True),
        (100, 501, "absent", False),
        (101, 500, "absent", False),
        (101, 501, "finished", False),
    ],
)
def test_run_by_steps_must_not_repeat_data_in_place_of_a_lost_site(num_unread, num_of_other, state, expected):
    other, own = two_datasets(2000 - num_unread)
    status = status_of(
        coverage=(replace(other, num_examples=500, num_trained=num_of_other), replace(own, num_examples=2000))
    )
    status.learners[1].state = state
    assert is_incomplete(status) == expected


@pytest.mark.parametrize(
    ("num_unread", "state", "expected"), [(1, "absent", True), (0, "absent", False), (1, "finished", False)]
)
def test_run_by_epochs_is_incomplete_if_a_lost_learner_leaves_any_example_unread(num_unread, state, expected):
    coverage = (Coverage(dataset="a", learner_ids=(0, 1), num_trained=2000 - num_unread, num_unread=num_unread),)
    status = status_of(coverage=coverage, total_epochs=1, outer_step=79, total_steps=80, progress=0.99)
    status.learners[0].state, status.learners[1].state = "finished", state
    assert is_incomplete(status) == expected


@pytest.mark.parametrize(
    ("num_trained", "changes", "code"),
    [
        (0, {}, 78),
        (0, {"stopped_early": True}, 0),
        (2000, {}, 0),
        (2000, {"missing_best": ScriptScore(checkpoint="checkpoint-2")}, 78),
        (2000, {"outer_step": 400, "num_repair_steps": 1, "stopped_early": True}, 78),
        (2000, {"outer_step": 400, "num_repair_steps": 0, "stopped_early": True}, 0),
        (2000, {"outdated_tensors": {"ema": 0}}, 78),
        (2000, {"outdated_tensors": {"ema": 0}, "stopped_early": True}, 78),
        (2000, {"overlap": Overlap(unexplained=0.2)}, 0),
        (2000, {"overlap": Overlap(unexplained=0.2, has_missed_examples=True)}, 78),
    ],
)
def test_syncer_fails_if_the_model_is_incomplete(tmp_path, monkeypatch, num_trained, changes, code):
    status = status_of(coverage=two_datasets(num_trained), total_epochs=1, **changes)

    def serve(service, config, directory, *_, **__):
        write_status(directory.status, status.to_dict())
        return True

    monkeypatch.setattr("hf_diloco.cli.commands.syncer._serve", serve)
    arguments = ["syncer", "--listen", "127.0.0.1:0", "--run-dir", str(tmp_path / "run")]
    assert CliRunner().invoke(make_app(), arguments).exit_code == code
    assert replace(FINISHED, is_incomplete=is_incomplete(status)).ok == (code == 0)


@pytest.mark.parametrize(
    ("changes", "ids"),
    [
        ({"num_partitions": 2}, ""),
        ({"num_partitions": 4}, "2, 3"),
        ({"num_partitions": 2, "merged": (1000, 0)}, "1"),
        ({"num_partitions": 2, "merged": (1000, 0, 0, 1000)}, ""),
        ({"num_partitions": 4, "departed_tokens_merged": 8}, ""),
        ({"num_partitions": 4, "state": "stopped"}, ""),
        ({"num_partitions": 4, "stopped_early": True}, ""),
    ],
)
def test_undistributed_partition_without_merged_work_is_left_out(changes, ids):
    status = status_of(**changes)
    assert is_incomplete(status) == bool(ids)
    assert (f"with these ids: {ids}." in " ".join(caveats(FINISHED, status, []))) == bool(ids)


@pytest.mark.parametrize(
    ("step", "changes", "expected"),
    [(50, {}, True), (99, {}, False), (50, {"recipe_steps": 100}, False), (50, {"total_tokens": 4000}, False)],
)
def test_lost_reader_leaves_out_data_only_if_it_had_epochs_left(step, changes, expected):
    status = status_of(num_partitions=2, outer_step=100, **changes)
    status.learners[1].state, status.learners[1].global_step = "absent", step
    assert is_incomplete(status) == expected


@pytest.mark.parametrize(
    ("changes", "state", "expected"),
    [
        ({"recipe_steps": 80, "progress": 0.5}, "absent", True),
        ({"recipe_steps": 80, "progress": 0.5}, "left", False),
        ({"recipe_steps": 80, "progress": 0.96}, "absent", False),
        ({"recipe_steps": 80, "progress": 0.5, "stopped_early": True}, "absent", False),
        ({"outer_step": 40, "total_steps": 80, "total_epochs": 1, "progress": 0.5}, "absent", True),
        ({"outer_step": 79, "total_steps": 80, "progress": 0.99, "tokens_planned": 8000}, "absent", False),
    ],
)
def test_short_run_is_incomplete_if_it_has_lost_a_learner(changes, state, expected):
    status = status_of(**changes)
    status.learners[0].state, status.learners[1].state = "left", state
    assert is_incomplete(status) == expected


@pytest.mark.parametrize("state", ["absent", "joining", "left"])
@pytest.mark.parametrize("had_failed", [True, False])
def test_what_a_learner_does_after_the_final_model_changes_nothing(had_failed, state):
    status = status_of(recipe_steps=80, progress=0.5)
    status.learners[1].state, status.learners[1].had_failed = state, had_failed
    assert is_incomplete(status) == had_failed


@pytest.mark.parametrize(
    ("row", "tokens_planned", "expected"),
    [
        ({"has_missed_steps": True, "missed_steps": 6}, 4400, True),
        ({"has_missed_steps": True, "missed_steps": 5}, 4400, False),
        ({"has_missed_steps": True, "missed_steps": 6}, 4200, False),
        ({"state": "absent", "global_step": 94}, 4400, True),
        ({"state": "absent", "global_step": 95}, 4400, False),
        ({"state": "left", "global_step": 50}, 4400, False),
    ],
)
def test_site_that_counts_its_own_epochs_must_not_be_absent_for_long(row, tokens_planned, expected):
    status = status_of(outer_step=100, total_steps=100, tokens_planned=tokens_planned)
    status.learners[1] = msgspec.structs.replace(status.learners[1], **row)
    assert is_incomplete(status) == expected


RECIPE = {"recipe_steps": 80, "recipe_total_steps": 80}


@pytest.mark.parametrize(
    ("changes", "lost", "expected"),
    [
        (RECIPE | {"outer_step": 81, "progress": 0.94}, {}, True),
        (RECIPE | {"outer_step": 81, "progress": 0.96}, {}, False),
        (RECIPE | {"outer_step": 80, "progress": 0.94}, {}, False),
        (RECIPE | {"outer_step": 81, "progress": 0.94, "stopped_early": True}, {}, False),
        (RECIPE | {"outer_step": 81, "progress": 0.94}, {"overwritten": 300}, False),
        (RECIPE | {"outer_step": 40, "progress": 0.94}, {"unknown": 220}, True),
        (RECIPE | {"outer_step": 40, "progress": 0.94}, {"unknown": 200}, False),
        (RECIPE | {"outer_step": 40, "progress": 0.96}, {"unknown": 220}, False),
        ({"outer_step": 80, "total_steps": 80, "tokens_planned": 4220}, {"unknown": 220}, True),
        ({"outer_step": 80, "total_steps": 80, "tokens_planned": 4200}, {"unknown": 220}, False),
        ({"outer_step": 80, "total_steps": 80, "tokens_planned": 8000}, {"unknown": 200}, False),
    ],
)
def test_short_run_is_incomplete_if_it_has_lost_work_or_run_out_of_steps(changes, lost, expected):
    status = status_of(**changes)
    row = status.learners[1]
    row.tokens_lost_by_reason, row.tokens_lost = lost, sum(lost.values())
    row.tokens_trained += row.tokens_lost
    assert is_incomplete(status) == expected


@pytest.mark.parametrize(
    ("changes", "words"),
    [({}, "(max_steps) or epochs, and then run `"), ({"total_tokens": 4000}, "raise --total-tokens, and then run `")],
)
def test_remedy_for_left_out_data_names_the_length_to_raise(changes, words):
    assert words in " ".join(caveats(FINISHED, status_of(num_partitions=4, **changes), []))


def test_payoff_of_one_learner_of_many_and_of_an_earlier_release():
    assert payoff_lines(status_of([1000])) == []
    assert payoff_lines(status_of([1000] * 100))[0].endswith("6, 7: 1%, 1%, 1%, 1%, 1%, 1%, 1%, 1%; of 92 more: 92%")
    assert payoff_lines(status_of([1000, 0], run_seconds=None)) == ["Merged work of learners 0, 1: 100%, 0%"]


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"merges": 60}, ["Each fragment was merged only 2.5 times"]),
        ({"merges": 72}, []),
        ({"merges": 60, "merged": [1000]}, []),
        ({"merges": 60, "state": "stopped"}, []),
        ({"batch_growth": 2.1}, ["The combined batch was 2.1 times the recipe's"]),
        ({"batch_growth": 2.0}, []),
    ],
)
def test_summary_warns_of_few_merges_and_of_a_large_batch(changes, expected):
    assert [line.partition(",")[0] for line in caveats(FINISHED, status_of(**changes), [])] == expected


def test_few_merges_warning_mentions_rejected_updates():
    status = status_of(merges=9)
    status.learners[0].updates_refused = 40
    (warning,) = caveats(FINISHED, status, [])
    assert "NaN or infinite loss" in warning


def test_clock_adds_the_time_from_the_first_learner_to_the_written_model(tmp_path):
    clock = RunClock(tmp_path / "clock.json")
    clock.resume(Status(run_seconds=100), 0)
    assert clock.read(500, []) == 100
    clock.start(600)
    clock.start(610)
    clock.stop(650)
    clock.start(660)
    assert clock.read(700, []) == 150


def test_clock_includes_training_without_a_syncer(tmp_path):
    clock = RunClock(tmp_path / "clock.json")
    assert clock.read(0, []) is None
    clock.start(0)
    learners = [LearnerStatus(training_seconds=300)]
    assert (clock.read(1, learners), clock.read(21, learners)) == (300, 320)


@pytest.mark.parametrize(("ending", "expected"), [("crash", (100, 0)), ("outage", (100, 0)), ("stop", (40, 60))])
def test_next_syncer_counts_an_outage_but_not_a_stop(tmp_path, monkeypatch, ending, expected):
    first, second = RunClock(tmp_path / "clock.json"), RunClock(tmp_path / "clock.json")
    monkeypatch.setattr(time, "time", lambda: 1000)
    first.start(0)
    monkeypatch.setattr(time, "time", lambda: 1030)
    if ending != "crash":
        first.stop(30, is_outage=ending == "outage")
    monkeypatch.setattr(time, "time", lambda: 1080)
    second.resume(Status(), 0)
    second.start(10)
    assert (second.read(20, []), second.stopped_seconds) == expected


def test_summary_and_report_name_bad_data_and_faulty_learners():
    status = status_of(skipped_batches=["a batch\x1b[2J"], evictions=[(7, "it contains NaN")])
    status.learners[1].resets = 2
    timeline = Timeline()
    timeline.use_totals_of(status)
    assert timeline.warnings == caveats(FINISHED, status, [])
    skipped, _, evicted, reset = timeline.warnings
    assert skipped == "Skipped a batch [2J"
    assert evicted.startswith("Learner 7 was evicted: it contains NaN.")
    assert reset.startswith("Learner 1 was reset 2 times")


@pytest.mark.parametrize(("field", "value"), [("hung", True), ("tokens_lost_by_reason", {"hung": 8})])
def test_summary_names_a_hung_learner(field, value):
    status = status_of()
    setattr(status.learners[1], field, value)
    assert "Learner 1 hung" in " ".join(caveats(FINISHED, status, []))
