"""Tests that the speedup benchmark checks only current results, and that the manual shows the stored ones."""

import importlib
import re

import pytest
from support.benchmark_runs import BENCHMARKS

from hf_diloco.tools.simulate.forecast import MEASURED_EFFICIENCIES, efficiency_range

pytestmark = pytest.mark.fast


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS / "quality")
    return importlib.import_module


def test_guide_shows_the_stored_results(load):
    speedup = load("speedup")
    shown = dict(re.findall(r"<!-- table: (\w+) -->\n((?:\|.*\n)*)", speedup.PAGE.read_text("utf-8")))
    for name, table in speedup.tables(speedup.Runs(speedup.RESULTS)).items():
        assert shown.get(name, "").strip() == table


def row_of_plan(job, outcome):
    # Machines beyond the parts of a step enlarge the batch, which leaves fewer steps.
    num_parts = job.accumulation * job.step_spec.num_slices
    num_steps = job.recipe.num_steps * min(num_parts / job.num_machines, 1)
    return efficiency_range(job.num_machines, num_steps / outcome.mean_interval)


def test_plan_shows_the_range_of_the_stored_results(load):
    speedup, published = load("speedup"), load("runner.published")
    of_tiny = {row: [] for row in MEASURED_EFFICIENCIES}
    runs = speedup.Runs(speedup.RESULTS)
    for row in (row for row in speedup.ROWS if not row.job.is_ideal):
        for record in runs.stored(row.job).values():
            efficiency = row.score(record) / (1 if row.is_fleet else row.job.num_machines)
            of_tiny[row_of_plan(row.job, record.outcome)].append(round(efficiency, 2))

    of_larger = {row: [] for row in MEASURED_EFFICIENCIES}
    for record in map(published.long_record, [*published.LONG_FLEETS, "larger-home"]):
        efficiency = record.baseline.seconds_until(record.measures.loss) / record.measures.machine_seconds
        of_larger[row_of_plan(load("runner.cells").CELLS[record.cell].run, record.measures)].append(
            round(efficiency, 2)
        )

    for row in MEASURED_EFFICIENCIES:
        lowest = min(of_tiny[row] + of_larger[row])
        highest = max([one for one in of_larger[row] if one > lowest] or of_tiny[row])
        assert (lowest, highest) == (row.lowest, row.highest)


def test_stamp_follows_imported_code_but_not_its_comments(load, tmp_path_factory):
    stamps = load("runner.source_stamp")

    def stamp(imported, unused=""):
        folder = tmp_path_factory.mktemp("source")
        for name, text in {"script": "def main():\n import imported", "imported": imported, "unused": unused}.items():
            (folder / f"{name}.py").write_text(text)
        return stamps.source_stamp(stamps.files_used_by(folder / "script.py"))

    assert stamp("x = 1") == stamp("'Text.'\nx=1  # Comment.", unused="y = 2") != stamp("x = 2")


@pytest.mark.parametrize("is_baseline", [False, True])
def test_baseline_depends_on_the_model_but_not_on_the_protocol(load, monkeypatch, is_baseline):
    monkeypatch.setattr("runner.speedup_records.source_stamp", lambda files: {path.name for path in files})
    names = load("runner.speedup_records").training_stamp.__wrapped__(is_baseline=is_baseline)
    assert names >= {"recipe_runs.py", "tasks.py", "clipping.py", "small_llama.c"}
    assert ("link_policy.py" in names) != is_baseline


def test_stale_seeds_are_measured_again(load, monkeypatch, tmp_path):
    speedup, results = load("speedup"), load("runner.speedup_records")
    row = speedup.Row("Muon", speedup.Job(speedup.RECIPES["Muon"]), target=2)
    source, speedups = "old", [3, 3, 3]

    def train_together(job, seed):
        return results.Outcome(1.0, job.seconds_alone / speedups[seed])

    def check():
        runs = speedup.Runs(tmp_path / "results.jsonl")
        is_met = speedup.meets_target(row, runs, [0, 1, 2])
        return is_met, speedup.cells(row, runs)["Speedup"]

    monkeypatch.setattr(results, "training_stamp", lambda is_baseline: source)
    monkeypatch.setattr(results, "train_alone", lambda recipe, seed: results.Outcome(1.0, recipe.seconds))
    monkeypatch.setattr(results, "train_together", train_together)
    assert check() == (True, "3.00, 3.00, 3.00")
    speedups = [1, 4, 1]
    assert check() == (True, "3.00, 3.00, 3.00")
    source = "new"
    assert check() == (False, "1.00, 4.00, 1.00")


@pytest.mark.parametrize("are_shared", [False, True])
def test_failures_follow_from_the_seed(load, are_shared):
    failures = load("runner.failures").Failures(mean_up_seconds=90, away_seconds=10, are_shared=are_shared)
    periods = failures.periods(0, seed=1, until=100_000)
    assert len(periods) == pytest.approx(1000, rel=0.1)
    assert periods == failures.periods(0, 1, 100_000) != failures.periods(0, 2, 100_000)
    assert (periods == failures.periods(1, 1, 100_000)) == are_shared
