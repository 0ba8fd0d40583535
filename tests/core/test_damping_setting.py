"""Tests that `damping` shows whether a run may damp, however its settings are created."""

import pickle
from dataclasses import replace

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.core.given_settings import changed_on_resume, minimal_settings
from hf_diloco.core.settings import config_from_stored, config_to_dict
from hf_diloco.errors import ConfigError
from hf_diloco.syncer.monitoring.algorithm import announce_algorithm

pytestmark = pytest.mark.fast

CASES = [
    ({}, "auto"),
    ({"preset": "low-bandwidth", "lr_scale": 0.5}, "auto"),
    ({"damping": "auto"}, "auto"),
    ({"damping": "auto", "outer_boost": 1.0}, "auto"),
    ({"damping": "auto", "outer_boost": 0.5}, "off"),
    ({"damping": "off"}, "off"),
    ({"outer_boost": 1.0}, "off"),
    ({"outer_lr": 1.0, "merge": "rms"}, "off"),
    ({"outer_momentum": 0.0, "merge": "rms"}, "off"),
    ({"merge": "rda"}, "off"),
    ({"on_arrival": "overwrite"}, "off"),
    ({"preset": "paper"}, "off"),
]


@pytest.mark.parametrize(("given", "expected"), CASES, ids=str)
def test_value_in_effect_survives_every_copy(given, expected):
    config = SyncerConfig(**given)
    copies = [
        config,
        replace(config, keep_checkpoints=3),
        pickle.loads(pickle.dumps(config)),
        config_from_stored(config_to_dict(config)),
        changed_on_resume(config, {}),
        SyncerConfig(**minimal_settings(config)),
    ]
    assert [copy.damping for copy in copies] == [expected] * len(copies)
    assert all(copy == config for copy in copies)


@pytest.mark.parametrize(("given", "expected"), [case for case in CASES if "damping" not in case[0]], ids=str)
def test_settings_of_the_previous_release_keep_their_meaning(given, expected):
    config = SyncerConfig(**given)
    stored = config_to_dict(config)
    del stored["damping"]
    stored["not_given"].remove("damping")
    assert config_from_stored(stored).damping == expected


def test_configs_are_equal_only_if_they_damp_alike():
    assert SyncerConfig() != SyncerConfig(outer_boost=1.0) == SyncerConfig(damping="off")
    assert replace(SyncerConfig(), damping="off") == SyncerConfig(damping="off")
    assert SyncerConfig(merge="rda") == SyncerConfig(merge="rda", outer_boost=1.0)


@pytest.mark.parametrize(
    ("off", "on"),
    [
        ({"damping": "off"}, {"damping": "auto"}),
        ({"outer_boost": 1.0}, {"outer_boost": "auto"}),
        ({"outer_boost": 1.0}, {"damping": "auto"}),
    ],
    ids=str,
)
def test_resume_turns_damping_off_and_on(off, on):
    undamped = changed_on_resume(SyncerConfig(), off)
    assert (undamped.damping, changed_on_resume(undamped, on).damping) == ("off", "auto")


@pytest.mark.parametrize("value", ["on", "", False])
def test_other_values_are_refused(value):
    with pytest.raises(ConfigError, match="damping"):
        SyncerConfig(damping=value)


@pytest.mark.parametrize(("given", "is_named"), [({}, False), ({"damping": "off"}, True), ({"outer_boost": 1}, True)])
def test_start_of_a_run_says_if_damping_is_off(given, is_named):
    lines = []
    announce_algorithm(SyncerConfig(**given), lines.append)
    assert ("no damping" in lines[0]) == is_named
