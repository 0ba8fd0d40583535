import json
from functools import partial

import pytest
import torch

from hf_diloco.core.codec import slabs
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.merge import MergeAccumulator
from hf_diloco.core.settings import SyncerConfig, config_from_dict, config_to_dict
from hf_diloco.errors import ConfigError

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(
    ("given", "rule"),
    [
        ({}, "auto"),
        ({"merge": "rda"}, "rda"),
        ({"outer_lr": 1.0}, "rda"),
        ({"outer_momentum": 0.0}, "rda"),
        ({"outer_lr": 0.5, "merge": "orthogonal"}, "orthogonal"),
        ({"preset": "low-bandwidth"}, "auto"),
        ({"preset": "paper", "outer_lr": 0.5}, "rda-per-tensor"),
    ],
)
def test_the_merge_rule_follows_from_explicit_settings_and_is_stored(given, rule):
    config = SyncerConfig(**given)
    assert config.merge == rule
    assert config_from_dict(json.loads(json.dumps(config_to_dict(config)))) == config


def test_an_explicit_setting_overrides_the_preset_even_if_it_equals_the_default():
    config = SyncerConfig(preset="low-bandwidth", wire_format="bf16")
    assert (config.sync_every, config.wire_format) == (100, "bf16")


def test_an_unknown_preset_is_rejected():
    with pytest.raises(ConfigError, match="preset='fast' is unknown; it must be one of low-bandwidth, paper"):
        SyncerConfig(preset="fast")


def test_the_paper_averages_embeddings_and_applies_rda_to_whole_tensors():
    (fragment,) = FragmentLayout.build({"embed_tokens.weight": (3, 4), "layer.weight": (5, 4)}, 1).fragments
    updates, weights = torch.randn(3, 32, generator=torch.Generator().manual_seed(0)), torch.tensor([2.0, 1.0, 5.0])
    accumulator = MergeAccumulator(fragment, SyncerConfig(preset="paper").merge)
    for update, weight in zip(updates, weights.tolist(), strict=True):
        accumulator.add(partial(slabs, update), weight)
    shares, norms = weights / weights.sum(), updates[:, 12:].norm(dim=1)
    direction = (shares / norms) @ updates[:, 12:]
    expected = torch.cat([shares @ updates[:, :12], shares @ norms * direction / direction.norm()])
    assert torch.allclose(accumulator.result(), expected, atol=1e-6)
