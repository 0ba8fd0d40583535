import json
from functools import partial

import pytest
import torch
from support.outer_steps import OuterSteps

from hf_diloco.algorithm.codec import slabs
from hf_diloco.algorithm.merge import MergeAccumulator
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.core.given_settings import minimal_settings
from hf_diloco.core.settings import SyncerConfig, config_from_dict, config_to_dict
from hf_diloco.errors import ConfigError
from hf_diloco.storage import events
from hf_diloco.storage.run_directory import RunDirectory

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(
    ("given", "rule"),
    [
        ({}, "rms"),
        ({"merge": "rda"}, "rda"),
        ({"outer_lr": 1.0}, "rda"),
        ({"outer_momentum": 0.0}, "rda"),
        ({"outer_lr": 0.5, "merge": "average"}, "average"),
        ({"preset": "low-bandwidth"}, "rms"),
        ({"preset": "low-bandwidth", "outer_lr": 0.5}, "rda"),
        ({"preset": "low-bandwidth", "outer_lr": 0.5, "merge": "auto", "outer_boost": 1}, "rms"),
        ({"preset": "low-bandwidth", "wire_format": "bf16", "outer_boost": 0}, "rms"),
        ({"preset": "paper", "outer_lr": 0.5}, "rda-per-tensor"),
    ],
)
def test_merge_rule_is_inferred_and_survives_serialization(given, rule):
    config = SyncerConfig(**given)
    assert config.merge == rule
    assert config_from_dict(json.loads(json.dumps(config_to_dict(config)))) == config
    assert config_from_dict(minimal_settings(config)) == config


@pytest.mark.parametrize(
    ("given", "num_learners", "length"),
    [
        ({}, 1, 1.0),
        ({}, 4, 4**0.15),
        ({"outer_lr": 1.0}, 4, 1.0),
        ({"preset": "paper", "outer_momentum": 0.0}, 4, 0.7),
        ({"preset": "low-bandwidth"}, 1, 1.0),
        ({"preset": "low-bandwidth"}, 4, 4**0.15),
        ({"preset": "low-bandwidth"}, 100, 1.9),
        ({"preset": "low-bandwidth", "outer_lr": 0.5}, 4, 0.5),
        ({"outer_boost": 2, "outer_lr": 0.4}, 4, 0.8),
    ],
)
def test_outer_step_size_depends_on_settings(given, num_learners, length):
    layout, value = FragmentLayout.build({"bias": (3,)}, 1), torch.tensor([0, 0, 1e4])
    update = torch.tensor([1.0, 1, 0])  # small enough for the whole boost
    OuterSteps(value, layout, SyncerConfig(**given)).step(update, num_learners, num_steps=24, outer_step=24)
    assert value.tolist() == pytest.approx([-length, -length, 1e4])


@pytest.mark.parametrize("boost", [-0.1, float("inf"), float("nan")])
def test_invalid_outer_boost_is_rejected(boost):
    with pytest.raises(ConfigError, match=r"outer_boost=.* is out of range"):
        SyncerConfig(outer_boost=boost)


def test_stored_run_keeps_its_preset_values(tmp_path):
    stored = config_to_dict(SyncerConfig(preset="low-bandwidth", sync_every=100, wire_format="int4"))
    stored["merge"] = "auto"
    del stored["outer_boost"], stored["not_given"]
    directory = RunDirectory(tmp_path)
    directory.config.write_text(json.dumps(stored))
    started = events.to_line(events.Values(learner_id=0, digests=[]))
    directory.tape.write_text(json.dumps({"at": 0.0, **started}) + "\n")
    resumed = config_from_dict(directory.settings_of_run(minimal_settings(SyncerConfig(preset="low-bandwidth"))))
    assert (resumed.sync_every, resumed.wire_format, resumed.outer_boost, resumed.merge) == (100, "int4", 1, "rms")


def test_paper_settings_have_no_boost():
    assert SyncerConfig(preset="paper").outer_boost == 0


def test_explicit_setting_overrides_the_preset():
    config = SyncerConfig(preset="low-bandwidth", wire_format="bf16")
    assert (config.sync_every, config.wire_format) == (40, "bf16")


def test_unknown_preset_is_rejected():
    with pytest.raises(ConfigError, match="preset='fast' is unknown; it must be one of low-bandwidth, paper"):
        SyncerConfig(preset="fast")


def test_paper_preset_uses_per_tensor_rda_and_averages_embeddings():
    (fragment,) = FragmentLayout.build({"embed_tokens.weight": (3, 4), "layer.weight": (5, 4)}, 1).fragments
    updates, weights = torch.randn(3, 32, generator=torch.Generator().manual_seed(0)), torch.tensor([2.0, 1.0, 5.0])
    accumulator = MergeAccumulator(fragment, SyncerConfig(preset="paper").merge)
    for update, weight in zip(updates, weights.tolist(), strict=True):
        accumulator.add(partial(slabs, update), weight)
    shares, norms = weights / weights.sum(), updates[:, 12:].norm(dim=1)
    direction = (shares / norms) @ updates[:, 12:]
    expected = torch.cat([shares @ updates[:, :12], shares @ norms * direction / direction.norm()])
    assert torch.allclose(accumulator.result(), expected, atol=1e-6)
