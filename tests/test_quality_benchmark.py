"""Tests that the quality benchmark is fair and that docs/quality.md matches its recorded results."""

import importlib
import math
import re
from dataclasses import replace

import pytest
import torch
from benchmark_runs import BENCHMARKS

pytestmark = pytest.mark.fast

NUM_STEPS, TOKENS_PER_STEP = 32, 32


@pytest.fixture
def quality(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS / "quality")
    module = importlib.import_module("quality")
    tiny = replace(
        module.TASKS["llama-0.1m"], llama=(1, 32, 32), num_steps=NUM_STEPS, batch_size=1, num_held_out=16, files="a*.py"
    )
    monkeypatch.setitem(module.TASKS, "llama-0.1m", tiny)
    return module


def train(quality, **changes):
    return quality.train(replace(quality.SMALL, settings={"num_fragments": 1}, **changes), 4e-3, 0)


def test_docs_match_the_recorded_results(quality):
    tables = quality.tables(quality.Results(BENCHMARKS / "quality/quality_results.jsonl"))
    regimes = importlib.import_module("regimes")
    tables |= regimes.tables(quality.Results(regimes.RESULTS))
    shown = dict(re.findall(r"<!-- table: (\w+) -->\n((?:\|.*\n)*)", quality.PAGE.read_text("utf-8")))
    assert shown == {name: f"{table}\n" for name, table in tables.items()}


@pytest.mark.parametrize("data_parallel", [False, True])
def test_diloco_and_baseline_train_on_same_number_of_tokens(quality, data_parallel):
    result = train(quality, num_learners=2, data_parallel=data_parallel)
    assert result.num_tokens == 2 * NUM_STEPS * TOKENS_PER_STEP
    assert result.loss < 0.9 * math.log(128)


def test_part_time_learners_train_at_most_half_of_the_time(quality):
    num_steps = train(quality, num_learners=2, num_part_time=1).num_tokens / TOKENS_PER_STEP
    assert 1.25 * NUM_STEPS <= num_steps <= 1.5 * NUM_STEPS


def test_small_llama_trains_like_pytorch(quality):
    tasks = importlib.import_module("quality_tasks")
    task = replace(tasks.TASKS["llama-0.1m"], batch_size=2, num_steps=10, weight_decay=0.1)
    ours, reference = (
        tasks.Learner(task, tasks.batches(task, 0, [0], 1), seed=0, lr=4e-3, muon=None) for _ in range(2)
    )
    reference._llama = None
    for learner in (ours, reference):
        learner.train_alone()
    torch.testing.assert_close(ours.weights, reference.weights, rtol=0, atol=1e-4)
    assert ours.held_out_loss() == pytest.approx(tasks.evaluate(task, reference.model)[0], rel=1e-4)


def test_regimes_benchmark_measures_an_absence_and_resumes(quality, monkeypatch, tmp_path):
    regimes = importlib.import_module("regimes")
    monkeypatch.setitem(quality.TASKS, "medium", replace(quality.TASKS["llama-0.1m"], num_steps=100))
    monkeypatch.setattr("quality_runs._ABSENCE_BEGINS_SECONDS", 4)
    path = tmp_path / "results.jsonl"
    for _ in range(2):
        regimes.run_missing(quality.Results(path), r"intervals=2, delays=\(0, 0", [3])
    assert len(path.read_text().splitlines()) == 1
    assert "return together, 2 intervals | -" in regimes.tables(quality.Results(path))["absences"]


def test_learning_rate_search_finds_minimum_and_resumes(quality, monkeypatch, tmp_path):
    calls = []

    def parabola(setup, lr, seed):
        calls.append((setup.data_parallel, lr, seed))
        return quality.Result(setup.name, lr, seed, 1 + math.log(lr / 8e-3) ** 2, 0, 0, 0, 0, 0)

    monkeypatch.setattr(quality, "train", parabola)
    pattern = "^large-batch M=4 (data-parallel|diloco)$"
    for _ in range(2):
        quality.run_missing(quality.Results(tmp_path / "results.jsonl"), pattern, None, [0, 1])
    search = [(True, 4e-3, 0), (True, 8e-3, 0), (True, 16e-3, 0)]
    assert calls == [*search, (False, 8e-3, 0), (True, 8e-3, 1), (False, 8e-3, 1)]  # the defaults are not tuned
