"""Tests that stored runs continue with today's merge rule, and that a replay refuses the tapes of other rules."""

import json

import pytest
from support.stored_runs import RELEASES, unpack

from hf_diloco.algorithm.rules import ARITHMETIC_VERSION
from hf_diloco.core.settings import SyncerConfig, config_from_dict, config_from_stored, config_to_dict, given_settings
from hf_diloco.errors import UnsupportedError
from hf_diloco.protocol.data_records import DataPlan, DataSpec
from hf_diloco.storage import events
from hf_diloco.storage.migrations.arithmetic import LAST_RELEASES
from hf_diloco.storage.migrations.settings import migrate_settings
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.tape import read_events
from hf_diloco.tools.simulate.recording import Recording

pytestmark = pytest.mark.fast

DEFAULT = config_to_dict(SyncerConfig())
BEFORE_0_15 = RELEASES[: RELEASES.index("a60f3a6")]  # These had no recipe by default, and another arithmetic.
STEP_SETTINGS = ("merge", "outer_lr", "outer_momentum", "outer_boost", "damping")
# These had no boost, and a rule that still exists.
FIRST_STEPS = {"b697e99": ("rda-per-tensor", 0.7, 0.7, 0, "off"), "2546aff": ("rda", 1, None, 0, "off")}


@pytest.mark.parametrize("release", RELEASES)
def test_run_with_the_default_rule_of_its_release_continues_with_the_present_one(release, tmp_path):
    directory = RunDirectory(unpack(release, "interrupted", tmp_path), create=False)
    stored = json.loads(directory.config.read_text())
    expected = FIRST_STEPS.get(release) or tuple(DEFAULT[name] for name in STEP_SETTINGS)
    resumed = config_from_dict(directory.settings_of_run({}))
    for config in (resumed, latest_run(directory).run_spec.config):
        assert tuple(getattr(config, name) for name in STEP_SETTINGS) == expected
        assert config.weight_decay_exponent == stored.get("weight_decay_exponent", 0)
        assert config.is_automatic("wire_format") == ("not_given" in stored)
    if "not_given" in stored:
        learners = {"expected_learners": 2} | ({"recipe_learners": 2} if release in BEFORE_0_15 else {})
        assert given_settings(resumed) == {"num_fragments": 4, "sync_every": 8, "num_shards": 2, **learners}
    assert migrate_settings(config_to_dict(resumed)) == config_to_dict(resumed)


def test_retired_rule_is_replaced_without_the_settings_that_the_user_gave():
    stored = config_to_dict(SyncerConfig(merge="rms", outer_boost=0.5)) | {"merge": "balanced", "revision": 5}
    assert config_from_stored(migrate_settings(stored)) == SyncerConfig(outer_boost=0.5)


@pytest.mark.parametrize("release", BEFORE_0_15)
def test_tape_is_readable_but_its_replay_names_the_release_that_has_its_arithmetic(release, tmp_path):
    tape = list(read_events(RunDirectory(unpack(release, "finished", tmp_path), create=False).tape))
    assert any(isinstance(event, events.Round) for event in tape)
    with pytest.raises(UnsupportedError, match=r"Replay it with hf-diloco 0\.14\.0"):
        Recording(tape)


def test_tape_keeps_the_name_of_a_retired_rule(tmp_path):
    path = RunDirectory(unpack("15607a8", "finished", tmp_path), create=False).tape
    start = json.loads(path.read_text().splitlines()[0])
    start["config"]["merge"] = "balanced"
    assert events.from_line(start).config["merge"] == "balanced"


def test_tape_of_a_newer_arithmetic_asks_for_an_upgrade():
    with pytest.raises(UnsupportedError, match="Upgrade hf-diloco"):
        Recording([events.Start(arithmetic_version=ARITHMETIC_VERSION + 1)])


def test_every_earlier_arithmetic_has_a_release():
    assert LAST_RELEASES.keys() == set(range(1, ARITHMETIC_VERSION))


def test_every_field_of_a_data_plan_survives_the_tape():
    spec = DataSpec("data", "random", 64, 8)
    join = events.DataJoin(learner_id=0, incarnation="a", spec=spec, plan=DataPlan(spec, num_open_shards=3))
    line = json.loads(json.dumps(events.to_line(join)))
    assert events.from_line(line) == join
    assert len(events.migrate_event(line)["plan"]) == len(DataPlan._fields)
