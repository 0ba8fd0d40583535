"""Tests the encodings that a run publishes, and how its merges treat them."""

import pytest
import torch

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.messages import Formats, Version
from hf_diloco.protocol.syncer.transfers.link_policy import LinkSteps, plan_links
from hf_diloco.storage.global_model.state import GlobalState

pytestmark = pytest.mark.fast

SHAPE = (96, 48)
LAYOUT = FragmentLayout.build({"embed_tokens.weight": SHAPE}, 1)
DEFAULT = SyncerConfig()


def normal(seed):
    return torch.randn(SHAPE, generator=torch.Generator().manual_seed(seed))


def merge(state, update, outer_step, wire_format="fp32"):
    """Merge four equal updates, and return the change of the published parameters."""
    before = state.published[0].clone()
    _, sent = state.approximate(update.flatten(), None, wire_format)
    state.merge(0, sent, Version(1, outer_step), dict.fromkeys(range(4), ""), formats=Formats(wire_format, wire_format))
    return (state.published[0] - before).view(SHAPE)


@pytest.mark.parametrize(
    ("config", "wire_format", "encoding"),
    [
        (DEFAULT, "int4", "int4-even"),
        (DEFAULT, "int2", "int2"),
        (SyncerConfig(preset="paper"), "int4", "int4"),
        (SyncerConfig(on_arrival="overwrite"), "int4", "int4"),
    ],
)
def test_run_publishes_and_recovers_its_own_encoding(config, wire_format, encoding):
    state, recovered = GlobalState(LAYOUT, config), GlobalState(LAYOUT, config)
    merge(state, normal(0), 1, wire_format)
    difference = state.differences[0].newest()
    assert state.differences[0].formats_since(Version(1, 0)) == [encoding]
    assert recovered.replay(0, difference, state.versions[0], state.digests[0], {})
    assert torch.equal(recovered.published[0], state.published[0])


def test_journal_is_decoded_whichever_encoding_the_run_now_has():
    state, recovered = GlobalState(LAYOUT, SyncerConfig(preset="paper")), GlobalState(LAYOUT, DEFAULT)
    merge(state, normal(0), 1, "int4")
    difference = state.differences[0].newest()
    assert recovered.replay(0, difference, state.versions[0], state.digests[0], {})
    assert recovered.differences[0].formats_since(Version(1, 0)) == ["int4"]


@pytest.mark.parametrize(
    ("config", "num_parameters", "num_learners", "expected"),
    [
        (DEFAULT, 49_999_999, 2, ("bf16", "bf16")),
        (DEFAULT, 50_000_000, 2, ("int4", "int4")),
        (DEFAULT, 50_000_000, 1, ("bf16", "bf16")),
        (SyncerConfig(on_arrival="overwrite"), 50_000_000, 2, ("bf16", "int8")),
        (SyncerConfig(wire_format="int8"), 50_000_000, 2, ("int8", "int8")),
    ],
)
def test_formats_on_fast_links(config, num_parameters, num_learners, expected):
    plan = plan_links(config, dict.fromkeys(range(num_learners), LinkSteps()), num_parameters=num_parameters)
    assert (plan.uploads[0].wire_format, plan.download_format) == expected


@pytest.mark.parametrize(("step", "has_momentum"), [(119, False), (120, True)])
def test_momentum_begins_after_the_early_intervals(step, has_momentum):
    changes = []
    for seed in (1, 2):
        state = GlobalState(LAYOUT, DEFAULT)
        merge(state, normal(seed), step - 40)
        changes.append(merge(state, normal(0), step))
    assert torch.allclose(*changes, atol=1e-5) != has_momentum


@pytest.mark.parametrize(("config", "is_amplified"), [(DEFAULT, True), (SyncerConfig(on_arrival="overwrite"), False)])
def test_weak_directions_of_int2_updates_are_amplified(config, is_amplified):
    update = 1 + 0.2 * normal(0).flatten()
    state = GlobalState(LAYOUT, config)
    state.merge(0, update.clone(), Version(1, 1), dict.fromkeys(range(4), ""), formats=Formats("int2", "fp32"))
    assert (state.values[0].std() > 2 * update.std()) == is_amplified


@pytest.mark.parametrize("wire_format", ["int4", "int2"])
def test_untrained_rows_do_not_move(wire_format):
    state = GlobalState(LAYOUT, DEFAULT)
    for number in range(1, 9):
        update = normal(number)
        update[::3] = 0
        change = merge(state, update, 24 * number, wire_format)
        assert change[1::3].any()
        assert not change[::3].any()
