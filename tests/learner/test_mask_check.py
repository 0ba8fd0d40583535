"""Tests that a rejected update stops its learner only if the script has pruned the weights."""

import contextlib

import pytest
import torch

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.errors import UnsupportedError
from hf_diloco.learner.mask_check import MaskCheck
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.discard_reason import DiscardReason

pytestmark = pytest.mark.fast

CHANGES = {
    "smallest half": (lambda weight: weight * (weight.abs() > weight.abs().median()), True),
    "random 90 %": (lambda weight: weight * (torch.rand(weight.shape) < 0.1), True),
    "one row": (lambda weight: torch.cat([weight[:1] * 0, weight[1:]]), True),
    "mask that is smaller than the training": (lambda weight: weight * (weight.abs() > 0.03), False),
    "a few weights": (lambda weight: weight * (weight.abs() < 2.6), False),
    "collapse": (lambda weight: weight * 0.01, False),
    "small noise": (lambda weight: weight + 0.7 * torch.randn(weight.shape), False),
    "large noise": (lambda weight: weight + 10 * torch.randn(weight.shape), False),
    "overflow": (lambda weight: weight * torch.nan, False),
}


def recorded(change):
    torch.manual_seed(0)
    (fragment,) = FragmentLayout.build({"first": (32, 64), "second": (32, 64)}, 1).fragments
    anchor, check = torch.randn(2, 32, 64), MaskCheck()
    live = torch.stack([change(anchor[0]), anchor[1]]) + 0.01 * torch.randn(anchor.shape)
    check.record((1, 5), fragment, anchor.flatten(), live.flatten())
    return check


def refusal(**fields):
    return ms.UpdateRefused(**{"round": (1, 5), "fragment_index": 0, "reason": "", "start_over": False} | fields)


@pytest.mark.parametrize(("change", "is_mask"), CHANGES.values(), ids=CHANGES)
def test_mask_differs_from_a_fault(change, is_mask):
    with pytest.raises(UnsupportedError, match="pruning") if is_mask else contextlib.nullcontext():
        recorded(change).check(refusal())


@pytest.mark.parametrize("fields", [{"round": (1, 6)}, {"discard_reason": DiscardReason.APART}])
def test_rejection_for_another_cause_is_not_blamed_on_the_mask(fields):
    recorded(CHANGES["smallest half"][0]).check(refusal(**fields))
