"""Tests that the race's figures follow from its curves, and that the manual matches the recorded results."""

import importlib
import re

import pytest
from benchmark_runs import BENCHMARKS

pytestmark = pytest.mark.fast


@pytest.fixture
def race(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS / "network")
    return importlib.import_module("race")


def run_of(race, final_loss, seconds):
    return race.Result(race.Entry("DDP", {}, "slow", 200, 1), [(0, 5.0), (10, 3.0), (seconds, final_loss)], 0)


def test_time_to_a_loss_is_interpolated(race):
    assert [run_of(race, 1.0, 30).seconds_to(loss) for loss in (4.0, 2.0, 1.0)] == [5, 20, 30]


@pytest.mark.parametrize(
    ("runs", "cell"),
    [
        ([(2.0, 20), (2.0, 30), (2.5, 40)], "30 s"),
        ([(2.5, 20), (2.0, 30), (2.0, 40)], "> 30 s"),
        ([(2.5, 20)], "> 20 s"),
        ([], "-"),
    ],
)
def test_median_is_a_lower_bound_if_a_run_that_fell_short_could_raise_it(race, runs, cell):
    assert race.time_cell([(run_of(race, *run), 2.0) for run in runs]) == cell


def test_docs_match_the_recorded_results(race):
    results = [
        one for one in race.read_results(BENCHMARKS / "network/race_results.jsonl") if one.entry.seed in race.SEEDS
    ]
    shown = re.search(r"<!-- table: race -->\n((?:\|.*\n)*)", (race.DOCS / "benchmarks.md").read_text("utf-8"))
    assert shown[1] == f"{race.table(results)}\n"
