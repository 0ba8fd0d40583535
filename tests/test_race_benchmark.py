"""Tests that the race tunes and compares its systems fairly."""

import importlib
import re

import pytest
from benchmark_runs import BENCHMARKS

pytestmark = pytest.mark.fast


@pytest.fixture
def race(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS / "network")
    return importlib.import_module("race")


def test_all_systems_get_the_best_rate_of_one_machine_and_only_torchft_is_tuned_further(race):
    def measure(entry):
        assert entry.seed != race.SEED
        assert entry.system in (race.ALONE, "torchft, DiLoCo")
        loss = abs(entry.settings["learning_rate"] - 2e-3) + abs(entry.settings.get("momentum", 0) - 0.8)
        return race.Result(entry, "", loss)

    assert {race.tune(system, 200, measure)["learning_rate"] for system in race.SYSTEMS} == {2e-3}
    assert race.tune("torchft, DiLoCo", 200, measure)["momentum"] == 0.8


def test_all_systems_get_the_same_kills_which_depend_on_the_seed(race):
    def kills_of(seed):
        results = race.race(race.parse_options(["--seed", seed]), lambda entry: race.Result(entry, "", 2.0))
        (kills,) = {tuple(result.entry.kills) for result in results}
        return kills

    assert len(kills_of("1")) == 5
    assert kills_of("1") != kills_of("2")


def test_kills_that_would_overlap_are_refused(race, capsys):
    with pytest.raises(SystemExit):
        race.parse_options(["--steps", "100"])
    assert "100 steps are too few for 5 kills" in capsys.readouterr().err


@pytest.mark.parametrize(("since_kill", "away_seconds"), [(-1, 0), (5, 5), (30, 20)])
def test_machine_time_omits_only_the_wait_for_a_replacement(race, since_kill, away_seconds):
    entry = race.Entry("DDP", {}, 400, 1, race.FAST, num_kills=1)
    seconds = entry.kills[0].at + since_kill
    assert entry.machine_seconds(seconds) == pytest.approx(3 * seconds - away_seconds)


@pytest.mark.parametrize(("loss", "seconds_alone"), [(1.5, 725), (2.0, 725), (3.0, 365)])
def test_efficiency_counts_the_time_of_one_machine_for_the_same_loss_and_seed(race, loss, seconds_alone):
    def measure(entry):
        return race.Result(entry, "", entry.seed + 400 / entry.steps)

    result = race.Result(race.Entry("DDP", {}, 400, 1, race.FAST, num_kills=5), "", loss, seconds=300)
    assert race.efficiency(result, measure) == pytest.approx(seconds_alone / 800)


@pytest.mark.parametrize(("gap", "expected"), [(0.4, 2.4), (0.6, 2.0)])
def test_only_a_long_gap_between_batches_is_a_pause(race, gap, expected):
    runs = importlib.import_module("race_runs")
    assert runs.active_seconds([runs.Pass(7, 8, 1, 0), runs.Pass(8 + gap, 9 + gap, 1, 0)]) == pytest.approx(expected)


def test_result_of_other_code_is_measured_again_and_replaced(race, monkeypatch, tmp_path):
    path, entry = tmp_path / "results", race.Entry(race.ALONE, {}, 10, 1)
    race.store_result(path, race.Result(entry, "other code", 1.0))
    losses = [3.0, 2.0]
    monkeypatch.setattr(race, "loss_alone", lambda _: losses.pop())
    assert [race.recorded_run(path, tmp_path, entry).loss for _ in range(2)] == [2.0, 2.0]
    assert [result.loss for result in race.read_results(path)] == [2.0]


def test_pages_show_every_timed_result_and_none_was_disturbed(race):
    stored = race.read_results(race.RESULTS)

    def measure(entry):
        return next(result for result in stored if result.entry == entry)

    results = race.race(race.parse_options([]), measure)
    assert race.table(results, measure) in (race.RESULTS.parents[2] / "docs" / "benchmarks.md").read_text("utf-8")
    assert len(results) == sum(result.entry.links is not None for result in stored)
    for result in results:
        assert result.overslept_seconds < 0.01 * result.entry.machine_seconds(result.seconds)

    efficiencies = {(one.entry.links, one.entry.system): race.efficiency(one, measure) for one in results}
    headline = [(race.SLOW, system) for system in (race.OURS, "DDP", "torchft, DiLoCo")]
    headline += [(race.FAST, system) for system in (race.OURS, "DDP", "torchft, every step")]
    paragraphs = (BENCHMARKS.parent / "README.md").read_text("utf-8").split("\n\n")
    (claim,) = [paragraph for paragraph in paragraphs if "five crashes" in paragraph]
    assert re.findall(r"(\d+) %", claim) == [f"{100 * efficiencies[key]:.0f}" for key in headline]
