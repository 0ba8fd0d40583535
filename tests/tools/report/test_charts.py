"""Tests for the charts in the run report."""

import numpy as np
import pytest
from support.tapes import Fault, lines

from hf_diloco.tools.chaos import faults as chaos
from hf_diloco.tools.report.charts import overview
from hf_diloco.tools.report.fault_labels import label_of
from hf_diloco.tools.report.timeline import Incident, IncidentKind, Timeline

pytestmark = pytest.mark.fast


def mean_loss(tape):
    """Return the times and values of the mean loss curve."""
    (curve,) = overview(Timeline().read(tape)).select_traces({"name": "mean of the learners"})
    assert not curve.connectgaps
    return curve.x0 + curve.dx * np.arange(len(curve.y)), np.asarray(curve.y)


def without_merges(tape):
    return [line for line in tape if line["kind"] != "round" or not 51 <= line["seconds"] < 70]


def test_loss_curve_has_gap_while_all_learners_are_down():
    at, loss = mean_loss(without_merges(lines(2, 100, [Fault(41, who, steps_away=19, kills=True) for who in (0, 1)])))
    assert np.isnan(loss[(at > 45) & (at < 56)]).all()
    assert np.isfinite(loss[(at < 38) | (at > 65)]).all()


def test_loss_curve_is_continuous_between_infrequent_merges():
    assert np.isfinite(mean_loss(without_merges(lines(2, 100)))[1]).all()


def merge_shares(tape):
    """Return the times of the bins, and each learner's share of the merges in percent."""
    (heatmap,) = overview(Timeline().read(tape)).select_traces({"type": "heatmap"})
    return heatmap.x0 + heatmap.dx * np.arange(heatmap.z.shape[1]), heatmap.z


def test_period_without_a_due_merge_is_not_drawn_as_missed():
    at, shares = merge_shares(without_merges(lines(2, 100, [Fault(41, 1, steps_away=40, kills=True)])))
    quiet = (at > 52) & (at < 58)
    assert shares[:, quiet].T.tolist() == [[100, 0]] * quiet.sum() != []


def fault_labels(timeline):
    return [one.text for one in overview(timeline).layout.annotations if one.name == "fault"]


def test_detected_faults_are_labelled_unless_they_are_many():
    faults = [Fault(20 * number + 5, number % 2, steps_away=5, kills=True) for number in range(1, 10)]
    assert fault_labels(Timeline().read(lines(2, 200, faults[:2]))) == ["learner 1 died", "learner 0 died"]
    assert fault_labels(Timeline().read(lines(2, 200, faults))) == []


def test_injected_fault_is_labelled_once():
    timeline = Timeline().read(lines(2, 100, [Fault(41, 1, steps_away=5, kills=True)]))
    timeline.incidents.append(Incident(40, 1, IncidentKind.INJECTED, "kill:learner 1"))
    assert fault_labels(timeline) == ["learner 1 killed"]


def test_every_kind_of_injected_fault_has_its_own_label():
    kinds = [*chaos.KINDS, *chaos.SHARD_KINDS, *chaos.choose(["stop:rank", "disk_full", "broken_checkpoint"])]
    labels = set()
    for fault in (chaos.Fault(kind, target, learner_id=3) for kind, target in kinds):
        label = label_of(Incident(0, 3 if fault.affects_one_learner else None, IncidentKind.INJECTED, str(fault)))
        assert ":" not in label
        assert ("learner 3" in label) == fault.affects_one_learner
        labels.add(label)
    assert len(labels) == len(kinds)
