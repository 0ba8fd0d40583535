"""Tests that validate the fast cluster simulation against the full protocol simulation."""

from dataclasses import replace
from pathlib import Path

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.errors import ConfigError
from hf_diloco.storage.tape import read_tape
from hf_diloco.tools.report.timeline import Timeline
from hf_diloco.tools.simulate.cluster import DECOUPLED, Cluster
from hf_diloco.tools.simulate.cluster_run import ClusterRun
from hf_diloco.tools.simulate.taped_run import run_on_tape

pytestmark = pytest.mark.fast

PAGE = Path(__file__).parents[3] / "docs" / "internals.md"
STORMY = {"num_chips": 16, "chips_per_slice": 2, "num_learners": 2, "chip_hours_between_failures": 0.2}
SHORT = {"away_seconds": 60, "shrink_seconds": 12, "grow_seconds": 12, "restart_seconds": 25}
CONFIG = SyncerConfig(total_steps=400, num_fragments=2, sync_every=8, expected_learners=2)


def record(path, elastic):
    cluster = Cluster(elastic=elastic, **STORMY, **SHORT)
    for _ in run_on_tape(cluster, CONFIG, path / "tape.jsonl"):
        pass
    return cluster, read_tape(path / "tape.jsonl")


@pytest.mark.parametrize("elastic", [True, False])
def test_protocol_and_cluster_simulations_agree(tmp_path, elastic):
    cluster, tape = record(tmp_path, elastic)
    seconds = max(line["seconds"] for line in tape if line["kind"] == "round" and line["version"][1] <= 400)
    fast = ClusterRun(cluster, DECOUPLED)
    fast.run(until=seconds)
    trained = {}  # tokens, by process
    for line in tape:
        for one in line.get("participants", ()):
            trained[one["update_id"].partition("/")[0]] = one["tokens_trained"]
    assert 100 * sum(trained.values()) / (2e6 * seconds) == pytest.approx(100 * fast.goodput, abs=3)
    assert fast.goodput < 0.9
    assert (len(trained) == 2) is elastic


def test_simulated_tape_is_valid(tmp_path):
    _, tape = record(tmp_path, elastic=False)
    rounds = [line for line in tape if line["kind"] == "round"]
    names = {name for line in [*tape, *(one for line in rounds for one in line["participants"])] for name in line}
    assert [name for name in names | {line["kind"] for line in tape} if f"`{name}`" not in PAGE.read_text()] == []
    timeline = Timeline().read(tape)
    assert timeline.has_finished
    assert len(timeline.incidents) == sum(line["kind"] == "leave" and not line["for_good"] for line in tape) > 3
    assert timeline.tokens.merged > 0.8 * sum(timeline.tokens)


def test_existing_tape_is_not_overwritten(tmp_path):
    (tmp_path / "tape.jsonl").write_text("precious")
    with pytest.raises(ConfigError, match="already exists"):
        record(tmp_path, elastic=True)
    assert (tmp_path / "tape.jsonl").read_text() == "precious"


def test_same_simulation_runs_once_the_recipe_is_omitted(tmp_path):
    cluster, path = Cluster(**STORMY, **SHORT), tmp_path / "tape.jsonl"
    config = replace(CONFIG, total_steps=8)
    with pytest.raises(ConfigError, match="Omit --recipe-learners"):
        list(run_on_tape(cluster, replace(config, recipe_learners=2), path))
    list(run_on_tape(cluster, config, path))
    assert any(line["kind"] == "round" for line in read_tape(path))
