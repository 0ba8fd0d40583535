"""Tests that the race tunes and compares its systems fairly."""

import importlib
import math

import pytest
from support.benchmark_runs import BENCHMARKS

pytestmark = pytest.mark.fast


@pytest.fixture
def race(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS / "network")
    return importlib.import_module("race")


@pytest.fixture
def scenario(race):
    return importlib.import_module("race_scenario")


def test_all_systems_get_the_best_rate_and_warm_up_of_one_machine_and_only_torchft_is_tuned_further(race, scenario):
    def measure(entry):
        assert entry.seed != race.SEED
        assert entry.system in (race.ALONE, "torchft, DiLoCo")
        rate, warmup_share = entry.settings["learning_rate"], entry.settings["warmup_share"]
        # In this valley, a higher rate helps only together with a longer warm-up.
        loss = abs(math.log(rate / 0.016)) + 10 * abs(math.log(warmup_share / rate / 50))
        return race.Result(entry, "", loss)

    tuned = [race.tune(system, scenario.FAST, 200, measure) for system in race.SYSTEMS]
    assert {(settings["learning_rate"], settings["warmup_share"]) for settings in tuned} == {(0.016, 0.8)}


def test_torchft_gets_the_interval_that_is_most_efficient_on_each_link(race, scenario):
    def measure(entry):
        # A longer interval raises the loss, so it only pays where it saves time on the link.
        loss_alone, harm = 400 / entry.steps, entry.settings.get("interval", 0) / 200
        return race.Result(entry, "", loss_alone + harm)

    fast, slow, very_slow = (race.tune("torchft, DiLoCo", links, 400, measure) for links in scenario.LINKS)
    assert fast["interval"] < slow["interval"] < very_slow["interval"]


@pytest.mark.parametrize(("rate", "momentum"), [(0.032, 0.001), (0.0005, 0.9)])
def test_search_for_torchft_continues_beyond_its_candidates(race, scenario, rate, momentum):
    def measure(entry):
        loss = 400 / entry.steps
        if entry.system != race.ALONE:
            loss += abs(math.log(entry.settings["learning_rate"] / rate)) + abs(entry.settings["momentum"] - momentum)
        return race.Result(entry, "", loss)

    tuned = race.tune("torchft, DiLoCo", scenario.SLOW, 400, measure)
    assert (tuned["learning_rate"], tuned["momentum"]) == (rate, momentum)


def test_model_takes_20_steps_to_upload_on_the_slowest_link(race, scenario):
    num_bits = 16 * importlib.import_module("race_systems").num_parameters()
    upload_seconds = num_bits / (scenario.LINKS[scenario.VERY_SLOW].mbps * 1e6)
    assert round(upload_seconds / scenario.STEP_SECONDS) == 20


def test_all_systems_get_the_same_kills_which_depend_on_the_seed(race, scenario):
    def measure(entry):
        return race.Result(entry, "", 2.0, num_batches=entry.steps * race.BATCHES_PER_STEP)

    def kills_of(seed, links=(scenario.FAST, scenario.SLOW)):
        results = race.race(race.parse_options(["--seed", seed, "--links", *links]), measure)
        (kills,) = {tuple(result.entry.kills) for result in results}
        return kills

    assert len(kills_of("1")) == 5
    assert kills_of("1") != kills_of("2")
    assert kills_of("1", [scenario.VERY_SLOW]) == ()


def test_system_that_needs_hours_is_extrapolated_from_its_step_time_and_marked(race, scenario):
    def measure(entry):
        if not entry.links:
            return race.Result(entry, "", 2.0)
        assert (entry.steps, entry.num_kills) == (4, 0)
        # There are ten passes of 20 s.
        return race.Result(entry, "", 8.0, num_batches=20, overrun_seconds=10 * 19.4, num_bytes=50_000_000)

    results = race.race(race.parse_options(["--systems", "DDP", "--links", scenario.VERY_SLOW]), measure)
    assert race.table(results, measure).endswith("| DDP (extrapolated) | 8,005 |  | 2.000 | 0.03 | 5.00 |")


def test_retained_work_shows_a_loss_and_ends_with_the_run(race):
    runs = importlib.import_module("race_runs")
    retained = [runs.Retained(*record) for record in [(101.2, 6), (101.8, 30), (103.5, 15), (109, 60)]]
    curve = runs.retained_curve(retained, race.Entry("DDP", {}, 10, 1), began_at=100, seconds=5)
    assert curve == [[0, 0], [1.8, 0.5], [3.5, 0.25], [5, 1]]


def test_kills_that_would_overlap_are_refused(race, capsys):
    with pytest.raises(SystemExit):
        race.parse_options(["--steps", "100"])
    assert "100 steps are too few for 5 kills" in capsys.readouterr().err


@pytest.mark.parametrize(("since_kill", "away_seconds"), [(-1, 0), (5, 5), (30, 20)])
def test_machine_time_omits_only_the_wait_for_a_replacement(race, since_kill, away_seconds):
    entry = race.Entry("DDP", {}, 400, 1, "fast", num_kills=1)
    seconds = entry.kills[0].at + since_kill
    assert entry.machine_seconds(seconds) == pytest.approx(3 * seconds - away_seconds)


@pytest.mark.parametrize(("loss", "seconds_alone"), [(1.5, 725), (2.0, 725), (3.0, 365)])
def test_efficiency_counts_the_time_of_one_machine_for_the_same_loss_and_seed(race, loss, seconds_alone):
    def measure(entry):
        return race.Result(entry, "", entry.seed + 400 / entry.steps)

    result = race.Result(race.Entry("DDP", {}, 400, 1, "fast", num_kills=5), "", loss, seconds=300)
    assert race.efficiency(result, measure) == pytest.approx(seconds_alone / 800)
    assert race.speedup(result, measure) == pytest.approx(seconds_alone / 300)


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
    stored, measure = race.read_results(race.RESULTS), race.stored_run
    results = race.race(race.parse_options([]), measure)
    assert race.table(results, measure) in (race.RESULTS.parents[2] / "docs" / "benchmarks.md").read_text("utf-8")
    assert len(results) == sum(result.entry.links is not None for result in stored)
    for result in results:
        assert result.overslept_seconds < 0.01 * result.entry.machine_seconds(result.seconds)


def test_readme_compares_with_the_best_peer(race, scenario):
    speedups = {
        result.entry.system: race.speedup(result, race.stored_run)
        for result in race.race(race.parse_options([]), race.stored_run)
        if result.entry.links == scenario.SLOW
    }
    ours, best_peer = speedups.pop("hf-diloco"), max(speedups.values())
    text = f"{ours:.1f} times as fast. The best of torchft and elastic DDP was {best_peer:.1f} times as fast."
    assert text in (BENCHMARKS.parent / "README.md").read_text("utf-8")
