"""Tests for reconstructing the timeline of a run from its event tape."""

import pytest
from tapes import Fault, lines

from hf_diloco.report.timeline import Timeline

pytestmark = pytest.mark.fast

KILLED, CUT_OFF = Fault(30, 1, steps_away=20, kills=True), Fault(60, 2, steps_away=10, kills=False)


def test_incidents_record_detection_and_recovery_times():
    died, cut_off = Timeline().read(lines(3, 100, [KILLED, CUT_OFF])).incidents
    assert (died.at, died.learner_id, died.what) == (30, 1, "died")
    assert (died.noticed_seconds, died.back_seconds, died.merged_seconds) == pytest.approx((0.3, 20, 20.5))
    assert (cut_off.at, cut_off.learner_id, cut_off.what, cut_off.back_seconds) == (60, 2, "disconnected", 10)


def test_learner_states_span_the_entire_run():
    timeline = Timeline().read(lines(3, 100, [KILLED, CUT_OFF]))
    found = [(span.state, span.begin, span.end) for span in timeline.spans if span.learner_id == 1]
    assert found == [
        ("recovering", 0, 1.5), ("training", 1.5, 30), ("dead", 30, 50), ("recovering", 50, 50.5),
        ("training", 50.5, timeline.end),
    ]  # fmt: skip
    assert "away" in {span.state for span in timeline.spans if span.learner_id == 2}


def test_unmerged_tokens_of_killed_process_are_lost():
    timeline = Timeline().read(lines(3, 100, [KILLED]))
    assert timeline.merges[40].tokens.lost == 0, "the learner may still reconnect"
    assert timeline.merges[60].tokens.lost == 100 * 29 + 400 - 100 * 26  # it was in 26 of its 29 merges


def test_pause_between_launches_is_omitted():
    first = [*lines(2, 50)]
    first[-1]["stopped"] = True
    later = [{**line, "seconds": line["seconds"] + 10_000} for line in lines(2, 50)]
    timeline = Timeline().read(first + later)
    assert not timeline.outages
    assert timeline.end == pytest.approx(2 * Timeline().read(first).end)
    assert len(timeline.merges) == 100
    (stopped,) = timeline.incidents
    assert not stopped.is_fault
    assert (stopped.at, stopped.what) == (timeline.end / 2, "was stopped")
    assert stopped.reason.startswith("resumed 2:45:"), "the omitted pause is reported"


def test_missing_finish_event_is_reported_as_syncer_crash():
    later = [{**line, "seconds": line["seconds"] + 100} for line in lines(2, 50)]
    before = [*lines(2, 50)][:-1]
    meanwhile = {"kind": "fault", "seconds": 90, "learner_id": 1, "fault": "kill:learner 1"}
    timeline = Timeline().read([*before, meanwhile, *later])
    died, _ = timeline.incidents
    assert died.at == before[-1]["seconds"] - before[2]["seconds"], "the injected fault does not move the crash"
    assert (died.learner_id, died.what) == (None, "died")
    assert timeline.outages == [(died.at, died.at + died.back_seconds)]
    assert {span.learner_id for span in timeline.spans if span.state == "away"} == {0, 1}


def test_graceful_stop_is_not_an_incident():
    *run, finish = lines(2, 50)
    leave = {"kind": "leave", "seconds": finish["seconds"], "learner_id": 1, "for_good": False}
    for fields, incidents in (
        ({"reason": "any wording", "preempted": True}, []),
        ({"reason": "told to stop (SIGTERM)"}, []),  # as earlier releases wrote it
        ({"reason": "told to stop (SIGTERM)", "preempted": False}, ["died"]),
        ({"reason": "its process ended"}, ["died"]),
    ):
        timeline = Timeline().read([*run, {**leave, **fields}, {**finish, "stopped": True}])
        assert [one.what for one in timeline.incidents] == incidents


def test_long_run_keeps_an_even_sample_and_exact_totals(monkeypatch):
    whole = Timeline().read(lines(3, 100, [KILLED]))
    monkeypatch.setattr("hf_diloco.report.timeline.MAX_SAMPLES", 16)
    sampled = Timeline().read(lines(3, 100, [KILLED]))
    assert [merge.at for merge in sampled.merges] == [merge.at for merge in whole.merges[::8]]
    for total in ("num_merges", "tokens", "bytes_received", "bytes_sent", "longest_gap_seconds", "incidents"):
        assert getattr(sampled, total) == getattr(whole, total)
