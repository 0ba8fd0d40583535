"""Tests for the charts in the run report."""

import numpy as np
import pytest
from tapes import Fault, lines

from hf_diloco.report.charts import overview
from hf_diloco.report.timeline import Timeline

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
