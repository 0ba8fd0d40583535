"""Tests that new runs get the newest arithmetic, and that stored runs and the paper's preset keep theirs."""

from dataclasses import replace

import pytest
import torch
from support.merge_scenarios import stored

from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.given_settings import changed_before_training, changed_on_resume
from hf_diloco.core.settings import SyncerConfig, config_from_stored, config_to_dict
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.messages import Formats, Hello, Version
from hf_diloco.protocol.syncer.transfers.link_policy import LinkSteps, plan_links
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.run_spec import RunSpec

pytestmark = pytest.mark.fast

SHAPE = (96, 48)
LAYOUT = FragmentLayout.build({"embed_tokens.weight": SHAPE}, 1)
NEW = SyncerConfig()
OLD = config_from_stored({name: value for name, value in config_to_dict(NEW).items() if name != "revision"})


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
        (NEW, "int4", "int4-even"),
        (NEW, "int2", "int2"),
        (OLD, "int4", "int4"),
        (OLD, "int2", "int2"),
        (SyncerConfig(preset="paper"), "int4", "int4"),
        (SyncerConfig.paper(), "int4", "int4"),
    ],
)
def test_run_publishes_and_recovers_its_own_encoding(config, wire_format, encoding):
    state, recovered = GlobalState(LAYOUT, config), GlobalState(LAYOUT, config)
    merge(state, normal(0), 1, wire_format)
    difference, found = state.payload(0, full=False)
    assert found == encoding
    assert recovered.replay(0, difference, state.versions[0], state.digests[0], {})
    assert torch.equal(recovered.published[0], state.published[0])


@pytest.mark.parametrize(("config", "revision"), [(OLD, 1), (NEW, 5)])
def test_run_keeps_its_revision_once_it_has_trained(config, revision):
    resumed = changed_on_resume(config, {"wire_format": "auto", "merge": "auto"})
    assert config_from_stored(config_to_dict(resumed)).revision == revision
    assert replace(config, preset="low-bandwidth").revision == revision
    assert changed_before_training(config, {}).revision == 5


@pytest.mark.parametrize("revision", [0, 6, "2"])
def test_unknown_revision_is_refused(revision):
    with pytest.raises(ConfigError, match="revision must be between 1 and 5"):
        config_from_stored({"revision": revision})


@pytest.mark.parametrize(
    ("config", "num_parameters", "num_learners", "expected"),
    [
        (NEW, 49_999_999, 2, ("bf16", "bf16")),
        (NEW, 50_000_000, 2, ("int4", "int4")),
        (NEW, 50_000_000, 1, ("bf16", "bf16")),
        (OLD, 50_000_000, 2, ("bf16", "int8")),
        (SyncerConfig(wire_format="int8"), 50_000_000, 2, ("int8", "int8")),
    ],
)
def test_formats_on_fast_links(config, num_parameters, num_learners, expected):
    plan = plan_links(config, dict.fromkeys(range(num_learners), LinkSteps()), num_parameters=num_parameters)
    assert (plan.uploads[0].wire_format, plan.download_format) == expected


@pytest.mark.parametrize(
    ("config", "step", "has_momentum"),
    [(NEW, 119, False), (NEW, 120, True), (stored(3), 239, False), (stored(3), 240, True), (OLD, 80, True)],
)
def test_momentum_begins_after_the_early_intervals(config, step, has_momentum):
    changes = []
    for seed in (1, 2):
        state = GlobalState(LAYOUT, config)
        merge(state, normal(seed), step - 40)
        changes.append(merge(state, normal(0), step))
    assert torch.allclose(*changes, atol=1e-5) != has_momentum


@pytest.mark.parametrize(("config", "is_amplified"), [(NEW, True), (OLD, False)])
def test_weak_directions_of_int2_updates_are_amplified(config, is_amplified):
    update = 1 + 0.2 * normal(0).flatten()
    state = GlobalState(LAYOUT, config)
    state.merge(0, update.clone(), Version(1, 1), dict.fromkeys(range(4), ""), formats=Formats("int2", "fp32"))
    assert (state.values[0].std() > 2 * update.std()) == is_amplified


@pytest.mark.parametrize("wire_format", ["int4", "int2"])
def test_untrained_rows_do_not_move(wire_format):
    state = GlobalState(LAYOUT, NEW)
    for number in range(1, 9):
        update = normal(number)
        update[::3] = 0
        change = merge(state, update, 24 * number, wire_format)
        assert change[1::3].any()
        assert not change[::3].any()


@pytest.mark.parametrize(("revision", "is_legacy"), [(4, True), (5, False)])
def test_learners_rescale_the_second_moment_since_revision_5(revision, is_legacy):
    texts = dict.fromkeys(["incarnation", "host", "constants_digest", "library_version"], "")
    hello = Hello(shapes=(("w", SHAPE),), total_steps=9, num_shards=None, global_step=0, held=(), **texts)
    run_spec = RunSpec.from_first(stored(revision), 0, hello)
    assert run_spec.welcome(1, 0).legacy_beta == is_legacy
