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
    monkeypatch.setattr(torch, "compile", lambda function, **_: function)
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
    shown = dict(re.findall(r"<!-- table: (\w+) -->\n((?:\|.*\n)*)", quality.PAGE.read_text("utf-8")))
    assert shown == {name: f"{tables[name]}\n" for name in ("tasks", "muon", "boost", "traffic")}


@pytest.mark.parametrize("data_parallel", [False, True])
def test_diloco_and_baseline_train_on_same_number_of_tokens(quality, data_parallel):
    result = train(quality, num_learners=2, data_parallel=data_parallel)
    assert result.num_tokens == 2 * NUM_STEPS * TOKENS_PER_STEP
    assert result.loss < 0.9 * math.log(128)


def test_churn_setup_keeps_one_learner_offline(quality):
    assert train(quality, churn="lost").num_tokens == pytest.approx(3 * NUM_STEPS * TOKENS_PER_STEP, rel=0.1)


def test_variants_do_not_leak_into_later_runs(quality):
    variants = ["", "after-momentum", "newton-schulz", "8-rows", "embeddings", ""]
    losses = [train(quality, num_learners=2, variant=variant).loss for variant in variants]
    assert losses[0] == losses[-1]
    assert len(set(losses)) == len(set(variants))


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
