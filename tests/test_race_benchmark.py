"""Tests that the race tunes and compares its systems fairly."""

import importlib
from dataclasses import replace

import pytest
from benchmark_runs import BENCHMARKS

pytestmark = pytest.mark.fast


@pytest.fixture
def race(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS / "network")
    return importlib.import_module("race")


def result_of(race, entry, final_loss, seconds=10.0):
    return race.Result(entry, [(0.0, 5.0), (seconds, final_loss)], 3_000_000, 400, 5e-4)


@pytest.mark.parametrize("best_rank", [16, 32])
def test_tuning_keeps_the_last_change_only_if_it_helps(race, best_rank):
    def measure(entry):
        assert entry.seed not in race.SEEDS
        return result_of(race, entry, abs(entry.settings["rank"] - best_rank) + 1 - entry.settings["learning_rate"])

    assert race.tune("PowerSGD", 200, measure) == {"rank": best_rank, "learning_rate": 2e-3}


def test_table_compares_runs_of_the_same_seed(race):
    runs = [("DDP bf16", 1, 2.0, 60), ("DDP bf16", 2, 4.0, 80), ("LocalSGD", 1, 2.2, 30)]
    results = [result_of(race, race.Entry(system, {}, 200, seed), *end) for system, seed, *end in runs]
    assert race.table(results).splitlines()[2:] == [
        "| DDP bf16 |  | 70.0 (60.0 to 80.0) | 3.000 (2.000 to 4.000) | +0.0 % | 1.0 (1.0 to 1.0) | 3 MB |",
        "| LocalSGD |  | 30.0 (30.0 to 30.0) | 2.200 (2.200 to 2.200) | +10.0 % | 1.9 (1.9 to 1.9) | 3 MB |",
    ]


def test_speedup_is_measured_at_the_higher_final_loss(race):
    entry = race.Entry("LocalSGD", {}, 200, 1)
    slow = replace(result_of(race, entry, 2.0), curve=[(0, 5.0), (20, 3.0), (40, 3.5), (60, 2.0)])
    fast = result_of(race, entry, 2.75, seconds=10)
    assert race.speedup(fast, slow) == pytest.approx(5)
    assert race.speedup(slow, fast) == pytest.approx(1 / 5)
