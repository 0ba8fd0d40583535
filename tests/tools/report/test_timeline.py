"""Tests for reconstructing the timeline of a run from its event tape."""

import pytest
from support.tapes import Fault, lines

from hf_diloco.storage.status_file import LearnerStatus, Status
from hf_diloco.tools.report.charts import details
from hf_diloco.tools.report.page import page
from hf_diloco.tools.report.timeline import Timeline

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
    monkeypatch.setattr("hf_diloco.tools.report.timeline.MAX_SAMPLES", 16)
    sampled = Timeline().read(lines(3, 100, [KILLED]))
    assert [merge.at for merge in sampled.merges] == [merge.at for merge in whole.merges[::8]]
    for total in ("num_merges", "tokens", "bytes_received", "bytes_sent", "longest_gap_seconds", "incidents"):
        assert getattr(sampled, total) == getattr(whole, total)


def with_learner_3(*later):
    """Return the timeline of a run in which learner 1 is killed, and learner 3 is never merged."""
    own = [{"learner_id": 3, **line} for line in ({"kind": "join", "seconds": 10, "incarnation": "slow"}, *later)]
    return Timeline().read(sorted([*lines(3, 100, [KILLED]), *own], key=lambda line: line["seconds"]))


def discarded(seconds, total):
    return {"kind": "discarded", "seconds": seconds, "tokens_trained": total, "tokens_discarded": total}


def test_report_ranks_incidents_by_lost_tokens_and_agrees_with_the_status():
    evicted = {"kind": "leave", "seconds": 90, "reason": "evicted: slow", "evicted": True, "tokens_trained": 9000}
    timeline = with_learner_3(discarded(50, 4000), discarded(80, 8000), discarded(81, 8000), evicted)
    assert timeline.merges[45].tokens.lost == 4000
    rows = [
        LearnerStatus(learner_id=who, tokens_trained=lost, tokens_lost=lost, loss=2.5)
        for who, lost in {0: 50, 1: 700, 3: 9000}.items()
    ]
    timeline.use_totals_of(Status(outer_step=101, total_steps=101, learners=rows))
    losses = {one.what: one.tokens_lost for one in timeline.incidents}
    assert losses == {"died": 700, "discarded steps": 8000, "was evicted": 1000, "lost unmerged steps": 50}
    (drawn,) = details(timeline)[0].select_traces({"name": "lost"})
    assert drawn.y[-1] == 9750

    html = page(timeline, "run")
    assert "Largest loss: 8,000 tokens.</b> At 0:00:40, learner 3 discarded steps" in html
    assert "at step 101 of 101" in html
    assert "<b>2.5000</b><p>last training loss" in html
    assert html.index("<td>discarded steps") < html.index("<td>was evicted: slow") < html.index("<td>died")


def test_tokens_that_a_reset_discards_are_not_blamed_on_the_link():
    refusal = {"kind": "refusal", "seconds": 49, "reason": "NaN", "update_id": "slow/1", "start_over": True}
    _, incident = with_learner_3(refusal, discarded(50, 4000)).incidents
    assert (incident.what, incident.tokens_lost) == ("sent an invalid update", 4000)


def test_discarded_steps_are_listed_by_their_recorded_reasons():
    refusal = {"kind": "refusal", "seconds": 49, "reason": "long apart", "update_id": "slow/1", "start_over": True}
    _, *incidents = with_learner_3(
        refusal | {"discard_reason": "apart"},
        discarded(50, 4000) | {"reason": "apart"},
        discarded(51, 4500) | {"reason": "unsteady_link"},
    ).incidents
    assert [(one.what, one.reason, one.tokens_lost) for one in incidents] == [
        ("discarded steps", "long apart", 4000),
        ("discarded steps", "connections kept breaking before an update arrived", 500),
    ]


def test_learning_rates_are_drawn_if_the_tape_has_them():
    tape = list(lines(2, 5))
    assert len(details(Timeline().read(tape))) == 4
    for line in tape:
        for participant in line.get("participants", ()):
            participant["learning_rate"] = 0.25 * (1 + participant["learner_id"])
    figure = details(Timeline().read(tape))[1]
    # So short a run has a bin for each of its five merges. The first bin ends before the first merge.
    assert {curve.name: list(curve.y[1:]) for curve in figure.data} == {"lowest": [0.25] * 4, "highest": [0.5] * 4}
