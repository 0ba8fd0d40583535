"""Tests for the estimate of how data-parallel training would clip a learner's gradient."""

import math

import pytest
import torch

from hf_diloco.algorithm.clipping import CombinedClipping

pytestmark = pytest.mark.fast


def clipped_norms(norms, num_learners):
    clipping = CombinedClipping()
    return [min(norm, 1) * float(clipping.correction(torch.tensor(norm), 1.0, num_learners)) for norm in norms]


@pytest.mark.parametrize("own_norm", [1.0, 10.0, 40.0, 1e6])
def test_gradient_gets_the_factor_of_the_mean_of_independent_gradients(own_norm):
    gradients = torch.diag(torch.tensor([own_norm, 10.0, 10.0, 10.0]))
    expected = own_norm / float(gradients.mean(0).norm())
    assert clipped_norms([10.0, 10.0, own_norm], 4)[-1] == pytest.approx(expected)


def test_gradient_is_not_clipped_if_the_mean_would_not_be():
    norms = [0.0, 0.5, 1.5, 3.0]
    assert clipped_norms(norms, 4) == pytest.approx(norms)


def test_one_learner_clips_as_usual():
    assert clipped_norms([0.5, 3.0, 100.0], 1) == [0.5, 1, 1]


@pytest.mark.parametrize("outlier", [math.nan, math.inf, 1e30])
def test_outlier_does_not_affect_later_steps(outlier):
    assert clipped_norms([outlier, 10.0, 10.0], 4)[-1] == pytest.approx(2)


@pytest.mark.parametrize("overflow", [math.nan, math.inf])
def test_overflows_at_the_start_are_ignored(overflow):
    assert clipped_norms([overflow] * 5 + [20.0, 30.0], 8)[5:] == clipped_norms([20.0, 30.0], 8)


@pytest.mark.parametrize("norm", [0.5, 2.0, 50.0])
@pytest.mark.parametrize("counts", [(1, 8, 8, 2, 1), (8, 1, 1, 4)])
def test_typical_gradient_keeps_its_length_when_learners_join_or_leave(norm, counts):
    clipping = CombinedClipping()
    factors = []
    for count in counts:
        is_corrected = clipping.begin_step(count)
        factor = clipping.correction(torch.tensor(norm), 1.0, count) if is_corrected else 1
        factors.append(float(factor))
    assert factors == pytest.approx(factors[:1] * len(counts), rel=1e-3)
