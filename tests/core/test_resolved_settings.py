"""Tests for how given, preset, implied and stored settings are resolved, and how the result is announced."""

import json
import pickle
from copy import deepcopy
from dataclasses import asdict, replace

import numpy as np
import pytest
from transformers import HfArgumentParser

from hf_diloco.core.given_settings import minimal_settings
from hf_diloco.core.settings import (
    ACCEPT_AUTO,
    ADAPTIVE,
    DEFAULTS,
    MAY_CHANGE,
    NOT_GIVEN,
    PRESETS,
    SyncerConfig,
    config_from_dict,
    config_from_stored,
    config_to_dict,
    copy_settings,
    given_settings,
    shown_default,
    with_given,
)
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.syncer.monitoring.algorithm import announce_algorithm

pytestmark = pytest.mark.fast

DEFAULT = SyncerConfig()
ADAPTED = {"wire_format": "bf16", "sync_every": 24, "expected_learners": 1}


@pytest.fixture
def resume(tmp_path):
    def resume(config, *, is_old=False, has_trained=True, **given):
        directory = RunDirectory(tmp_path)
        stored = config_to_dict(config)
        if is_old:
            del stored[NOT_GIVEN]
        directory.config.write_text(json.dumps(stored))
        directory.tape.write_text('{"kind": "start"}\n' + '{"kind": "values"}\n' * has_trained)
        return config_from_dict(directory.settings_of_run(given))

    return resume


def announced(config):
    lines = []
    announce_algorithm(config, lambda text, style=None: lines.append(text))
    return lines


@pytest.mark.parametrize("before", [None, *PRESETS])
@pytest.mark.parametrize("after", [None, *PRESETS])
@pytest.mark.parametrize("given", [{}, {"wire_format": "bf16"}, {"outer_lr": 0.5}])
def test_replacing_the_preset_applies_all_of_it(before, after, given):
    assert replace(SyncerConfig(preset=before, **given), preset=after) == SyncerConfig(preset=after, **given)


@pytest.mark.parametrize(("name", "value"), [*ADAPTED.items(), ("num_fragments", 24), ("max_open_rounds", 8)])
def test_explicit_default_value_is_fixed_in_every_copy(name, value):
    fixed = SyncerConfig(**{name: value})
    assert fixed != DEFAULT
    for config in (fixed, DEFAULT):
        copies = [
            config_from_stored(json.loads(json.dumps(config_to_dict(config)))),
            config_from_dict(minimal_settings(config)),
            replace(pickle.loads(pickle.dumps(config))),
            replace(deepcopy(config)),
            copy_settings(fixed, config, [name]),
            copy_settings(DEFAULT, config, [name]),
        ]
        assert set(copies) == {config}
        assert config.is_automatic(name) == (config is DEFAULT)


@pytest.mark.parametrize("name", ["wire_format", "sync_every"])
def test_presets_copies_and_resumes_can_fix_a_setting(name, resume):
    given = {name: ADAPTED[name]}
    configs = [with_given(DEFAULT, **given), resume(DEFAULT, **given), *(SyncerConfig(preset=one) for one in PRESETS)]
    assert not any(config.is_automatic(name) for config in configs)


@pytest.mark.parametrize(
    "copy",
    [replace, deepcopy, lambda one: pickle.loads(pickle.dumps(one)), lambda one: config_from_dict(config_to_dict(one))],
)
def test_copy_gives_only_the_settings_whose_value_differs(copy):
    assert given_settings(replace(copy(DEFAULT))) == {}
    assert given_settings(replace(copy(DEFAULT), outer_boost=1.0, wire_format="bf16", sync_every=24)) == {}
    assert given_settings(replace(copy(DEFAULT), outer_boost=0.5)) == {"outer_boost": 0.5}
    assert given_settings(replace(copy(SyncerConfig(outer_boost=1.0)))) == {"outer_boost": 1.0}
    assert replace(copy(SyncerConfig(sync_every=7)), sync_every="auto") == DEFAULT


def test_value_of_another_config_is_as_explicit_as_a_literal():
    assert not SyncerConfig(sync_every=DEFAULT.sync_every).is_automatic("sync_every")
    assert {type(value) for value in asdict(DEFAULT).values()} == {int, float, str, type(None)}


def test_argument_parser_leaves_omitted_settings_automatic():
    assert HfArgumentParser(SyncerConfig).parse_args_into_dataclasses([], look_for_args_file=False) == (DEFAULT,)


def test_passing_every_field_keeps_the_algorithm_and_fixes_what_would_adapt():
    copy = SyncerConfig(**asdict(DEFAULT))
    assert copy == SyncerConfig(**{name: DEFAULTS[name] for name in ADAPTIVE})


def test_stored_default_outlives_a_change_of_the_default(resume):
    config = config_from_stored(config_to_dict(DEFAULT) | {"merge": "average"})
    assert given_settings(config) == {}
    assert resume(replace(config, total_steps=5), sync_every=7).merge == "average"


@pytest.mark.parametrize("name", DEFAULTS)
def test_passing_the_shown_default_changes_nothing(name, resume):
    given = json.loads(json.dumps({name: shown_default(name)}))
    assert SyncerConfig(**given) == resume(DEFAULT, **given) == DEFAULT


def test_numpy_scalars_count_as_plain_numbers():
    config = SyncerConfig(sync_every=np.int64(7), lr_scale=np.float32(0.5))
    assert config == SyncerConfig(sync_every=7, lr_scale=0.5)
    assert json.loads(json.dumps(config_to_dict(config)))["sync_every"] == 7


@pytest.mark.parametrize("has_trained", [False, True])
def test_auto_restores_the_defaults(resume, has_trained):
    config = SyncerConfig(sync_every=7, wire_format="int4", merge="average", eval_every=5, keep_checkpoints=9)
    assert resume(config, has_trained=has_trained) == config
    resumed = resume(config, has_trained=has_trained, **dict.fromkeys(ACCEPT_AUTO, "auto"))
    assert resumed == copy_settings(config, resumed, MAY_CHANGE) == DEFAULT


@pytest.mark.parametrize("is_old", [False, True])
def test_resetting_the_outer_optimizer_undoes_what_it_implied(resume, is_old):
    config = resume(SyncerConfig(outer_lr=0.7, outer_momentum=0.9), is_old=is_old, outer_lr="auto")
    assert (config.outer_lr, config.merge, config.outer_boost) == (1, "rda", 0)
    config = resume(config, outer_momentum="auto")
    assert (config.outer_momentum, config.merge, config.outer_boost) == (None, DEFAULT.merge, DEFAULT.outer_boost)
    assert len(announced(config)) == 1


def test_resume_changes_no_other_explicit_or_default_setting(resume):
    assert resume(SyncerConfig(outer_lr=0.7, merge="rda"), outer_lr="auto").merge == "rda"
    assert replace(resume(DEFAULT, outer_lr=0.5), outer_lr=1.0) == SyncerConfig(damping="off")


def test_implied_settings_are_announced():
    summary, notice = announced(SyncerConfig(outer_lr=1.0))
    assert "rda merge, unscaled weight decay; outer SGD (lr 1, momentum auto, boost 0)" in summary
    assert "--outer-lr also selects --merge rda --outer-boost 0.0 --weight-decay-exponent 0.0" in notice
    assert notice.endswith("pass --outer-lr auto. A resume cannot change the scaling of the weight decay.")
    for config in (DEFAULT, SyncerConfig(preset="paper", outer_lr=0.5), SyncerConfig(merge="rda")):
        assert len(announced(config)) == 1
