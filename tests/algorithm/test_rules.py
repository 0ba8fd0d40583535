"""Tests the table of merge rules, and what they declare."""

import pytest
import torch

from hf_diloco.algorithm.rules import RULES, rule_of
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import MERGE_RULES, SyncerConfig
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.messages import Version
from hf_diloco.storage.global_model.state import GlobalState

pytestmark = pytest.mark.fast


def test_every_name_has_a_rule():
    assert RULES.keys() == set(MERGE_RULES)


@pytest.mark.parametrize("name", ["balanced", "orthogonal"])
def test_new_run_cannot_have_a_retired_rule(name):
    with pytest.raises(ConfigError, match=f"merge='{name}' is out of range; it must be one of rms, "):
        SyncerConfig(merge=name)


@pytest.mark.parametrize(
    ("merge", "is_default", "quarter_scale"),
    [("rms", True, 0.5), ("rda", False, 0.5), ("average", False, 0.25), ("module:function", False, 0.25)],
)
def test_rule_declares_what_it_needs(merge, is_default, quarter_scale):
    rule = rule_of(SyncerConfig(merge=merge))
    assert {rule.clips_together, rule.lengthens_memory, rule.damps, rule.orthogonalizes} == {is_default}
    assert rule.step_scale(0.25) == quarter_scale


@pytest.mark.parametrize("num_learners", [1, 4])
def test_explicit_outer_settings_give_the_nesterov_sgd_of_pytorch(num_learners):
    state = GlobalState(FragmentLayout.build({"weight": (3, 4)}, 1), SyncerConfig(outer_lr=0.7, outer_momentum=0.9))
    expected = torch.zeros(12, requires_grad=True)
    sgd = torch.optim.SGD([expected], lr=0.7, momentum=0.9, nesterov=True)
    for step, update in enumerate(torch.randn(4, 12, generator=torch.Generator().manual_seed(0)), 1):
        expected.grad = update.clone()
        sgd.step()
        state.merge(0, update, Version(1, step), dict.fromkeys(range(num_learners), ""))
    torch.testing.assert_close(state.values[0], expected.detach())
