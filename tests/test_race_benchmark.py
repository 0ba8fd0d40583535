"""Tests that the race tunes and compares its systems fairly."""

import importlib

import pytest
from benchmark_runs import BENCHMARKS

pytestmark = pytest.mark.fast


@pytest.fixture
def race(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS / "network")
    return importlib.import_module("race")


def test_all_systems_get_the_best_rate_of_one_machine_and_only_torchft_is_tuned_further(race):
    def measure(entry):
        assert entry.seed not in race.SEEDS
        loss = abs(entry.settings["learning_rate"] - 2e-3) + entry.settings.get("momentum", 0)
        return race.Result(entry, loss, 10.0, 400)

    assert race.tune("DDP", 200, measure) == race.tune("hf-diloco", 200, measure) == {"learning_rate": 2e-3}
    assert race.tune("torchft", 200, measure).items() >= {"learning_rate": 2e-3, "momentum": 0.2}.items()


@pytest.mark.parametrize(("loss", "expected"), [(1.0, 2.0), (2.0, 2.0), (3.0, 1.0)])
def test_speedup_counts_the_time_of_one_machine_for_the_same_loss_and_seed(race, loss, expected):
    def measure(entry):
        return race.Result(entry, entry.seed + 200 / entry.steps, entry.steps / 10, 2 * entry.steps)

    result = race.Result(race.Entry("DDP", {}, 200, 1), loss, 10.0, 400)
    assert race.speedup(result, measure) == pytest.approx(expected)


def test_manual_shows_the_recorded_results(race):
    results = race.read_results(race.RESULTS)
    table = race.race(
        race.SYSTEMS, race.NUM_STEPS, race.SEEDS, lambda entry: next(one for one in results if one.entry == entry)
    )
    assert table in (race.RESULTS.parents[2] / "docs" / "benchmarks.md").read_text("utf-8")
