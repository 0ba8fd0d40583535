"""Tests that the grid resumes, shares its baselines, and reports its worst cell first. Nothing is trained."""

import contextlib
import importlib
import json
import math
import re
from dataclasses import replace

import pytest
from support.benchmark_runs import BENCHMARKS

pytestmark = pytest.mark.fast


class Grid:
    """Runs the command on made-up losses. A baseline ends at 1, and a fleet at its seed's entry of `losses`."""

    def __init__(self, path, capsys):
        self.path = path
        self.base = "first"
        self.losses = {}
        self.trained = []
        self.cells = importlib.import_module("runner.cells").CELLS
        self._capsys = capsys

    def train(self, run, seed, *, has_curve):
        cell = next((name for name, cell in self.cells.items() if cell.run == run), "baseline")
        self.trained.append((cell, seed))
        loss = self.losses.get((cell, seed), 1.0)
        if isinstance(loss, BaseException):
            raise loss
        scores = (
            {"initial_score": 2.0, "score": loss, "forgetting": loss / 4} if "Setup(task='sft'" in repr(run) else {}
        )
        return importlib.import_module("runner.records").Measures(loss, base_digest=self.base, **scores)

    def run(self, arguments):
        """Return the exit code, and the rows of the report below its head."""
        self.trained.clear()
        code = importlib.import_module("grid").main([*arguments.split(), "--results", str(self.path)])
        return code, [line.strip("| ").split(" | ") for line in self._capsys.readouterr().out.splitlines()[2:]]


@pytest.fixture
def grid(monkeypatch, tmp_path, capsys):
    monkeypatch.syspath_prepend(BENCHMARKS / "quality")
    grid = Grid(tmp_path / "results.jsonl", capsys)
    monkeypatch.setattr("runner.measurement._train", grid.train)
    monkeypatch.setattr("runner.measurement.base_digest", lambda task: grid.base)
    monkeypatch.setattr("runner.measurement.real_share_of_rows", contextlib.nullcontext)
    monkeypatch.setattr("grid.use_one_thread", lambda: None)
    monkeypatch.setattr("gc.freeze", lambda: None)
    return grid


def test_interrupted_command_resumes_and_cells_share_a_baseline(grid):
    grid.losses["eighth-home", 1] = KeyboardInterrupt()
    with pytest.raises(KeyboardInterrupt):
        grid.run("--cells eighth eighth-home --seeds 1 2")
    assert grid.trained == [("eighth", 1), ("baseline", 1), ("eighth-home", 1)]
    grid.losses.clear()
    grid.run("--cells eighth eighth-home --seeds 1 2")
    assert grid.trained == [("eighth-home", 1), ("eighth", 2), ("baseline", 2), ("eighth-home", 2)]


def test_another_rule_reuses_the_baseline_unless_the_base_model_differs(grid):
    grid.run("--cells sft-low --seeds 1")
    grid.run("--cells sft-low --seeds 1 --rule second")
    assert grid.trained == [("sft-low", 1)]
    grid.base = "second"
    grid.run("--cells sft-low --seeds 1 --rule third")
    assert grid.trained == [("sft-low", 1), ("baseline", 1)]


def test_changed_cell_is_measured_again(grid, monkeypatch):
    grid.run("--cells best --seeds 1")
    cell = grid.cells["best"]
    monkeypatch.setitem(grid.cells, "best", replace(cell, run=replace(cell.run, step_seconds=60)))
    grid.run("--cells best --seeds 1")
    assert grid.trained == [("best", 1)]


def test_report_orders_cells_by_their_distance_from_the_target(grid):
    grid.losses = {("best", 1): 1.01, ("best-home", 1): 1.012, ("sft-low", 1): 1.2, ("twice", 1): math.nan}
    code, rows = grid.run("--cells best best-home sft-low twice --seeds 1")
    assert code == 1
    assert [row[:4] for row in rows] == [
        ["twice", "+0.5 %", "+nan %", "missed"],
        ["sft-low", "0.9 to 1.15", "progress 0.80, forgets 0.30 against 0.25", "missed"],
        ["best", "+0.5 %", "+1.0 %", "missed"],
        ["best-home", "+1.5 %", "+1.2 %", ""],
    ]
    assert grid.run("--cells best-home --seeds 1")[0] == 0


def test_report_sets_rules_side_by_side_on_the_chosen_seeds_only(grid):
    grid.losses = {("best", 42): 1.5, ("best", 201): 1.02, ("best", 202): 1.03, ("best", 203): 1.07}
    grid.run("--cells best --seeds tuning fresh --rule old")
    grid.losses = {("best", 201): 0.99}
    grid.run("--cells best --seeds 201 --rule new")
    code, (row,) = grid.run("--cells best --seeds fresh --rule new --compare old --report")
    assert (code, grid.trained) == (0, [])
    assert row[2:6] == ["-1.0 %", "+4.0 % (5.0)", "", "1, 3"]


def test_unknown_cell_or_rule_is_refused_with_the_known_ones(grid):
    with pytest.raises(SystemExit, match=r"(?s)No cell matches 'bset'.*rule: twice best"):
        grid.run("--cells bset")
    grid.run("--cells best --rule old")
    with pytest.raises(SystemExit, match="The stored rules are: old"):
        grid.run("--cells best --rule new --report")


def test_stored_records_belong_to_the_present_cells(grid):
    records = importlib.import_module("runner.records")
    for line in map(json.loads, records.RESULTS.read_text().splitlines()):
        cell = grid.cells[line["cell"]]
        assert line["run"] == records.name_of(cell.baseline if line["rule"] == records.BASELINE else cell.run)


def test_cells_have_distinct_names_and_their_groups_are_documented(grid):
    groups = importlib.import_module("runner.cells").GROUPS
    assert len({*groups, *grid.cells}) == len(groups) + sum(map(len, groups.values()))
    table = re.search(r"\| Group \|.*?\n\n", (BENCHMARKS / "quality" / "README.md").read_text("utf-8"), re.DOTALL)[0]
    assert set(re.findall(r"`([\w-]+)`", table)) == set(groups)
