"""Tests that the quality benchmark is fair and that docs/quality.md matches its recorded results."""

import importlib
import json
import math
import re
from dataclasses import replace

import pytest
import torch
from support.benchmark_runs import BENCHMARKS

pytestmark = pytest.mark.fast

NUM_STEPS, TOKENS_PER_STEP = 32, 64


@pytest.fixture
def tasks(monkeypatch, tmp_path_factory):
    monkeypatch.syspath_prepend(BENCHMARKS / "quality")
    module = importlib.import_module("quality_tasks")
    monkeypatch.setattr(module, "CACHE", tmp_path_factory.getbasetemp() / "quality")
    for name, task in module.TASKS.items():
        tiny = replace(task, llama=(1, 32, 32), num_steps=NUM_STEPS, batch_size=2, num_held_out=64, text="_t*.py")
        monkeypatch.setitem(module.TASKS, name, tiny)
    return module


@pytest.fixture
def quality(tasks, monkeypatch):
    monkeypatch.setattr("quality_results.training_stamp", lambda _, is_baseline: "first")
    return importlib.import_module("quality")


def train(quality, task="adamw", **options):
    # A model of this size has one fragment, and a learner joins within a step.
    setup = quality.Setup(task, num_parameters=10**6, **options)
    return importlib.import_module("quality_runs").train(setup, 4e-3, 0)


def read(page):
    return (BENCHMARKS.parent / page).read_text("utf-8")


def test_docs_match_the_recorded_results(quality):
    larger = importlib.import_module("larger_model")
    tables = quality.tables(quality.Results(quality.RESULTS)) | importlib.import_module("families").stored_tables()
    tables["larger_model"] = larger.table(larger.stored_runs(larger.Records(larger.RESULTS)))
    second = importlib.import_module("second_model")
    tables["second_model"] = second.stored_table(larger.Records(second.RESULTS))
    shown = dict(re.findall(r"<!-- table: (\w+) -->\n((?:\|.*\n)*)", read("docs/quality.md")))
    assert shown == {name: f"{table}\n" for name, table in tables.items()}


def test_readme_and_its_picture_show_the_three_runs_of_the_larger_model(quality):
    larger = importlib.import_module("larger_model")
    records = larger.stored_runs(larger.Records(larger.RESULTS))
    losses = {name: records[name].outcome.loss for name in larger.LABELS}
    for name, label in larger.LABELS.items():
        assert f"{label}: {losses[name]:.3f}" in read("docs/larger-model.svg")
    for name in larger.FLEETS:
        change = 100 * (losses[name] / losses["alone"] - 1)
        assert f"{abs(change):.1f} % {'higher' if change > 0 else 'lower'}" in read("README.md")
        speedup = records["alone"].seconds_until(losses[name]) / records[name].outcome.seconds
        assert f"a speedup of {'at most ' if change > 0 else ''}{speedup:.1f}." in read("README.md")
        assert f"{speedup:.1f} times as fast" in read("docs/larger-model.svg")
    assert f"{100 * math.expm1(losses['home'] - losses['alone']):.0f} % in perplexity" in read("README.md")


def test_manual_shows_the_stored_result_of_the_whole_job():
    result = json.loads(read("benchmarks/network/whole_job_results.json"))
    text = "is {speedup:.2f}.** The held-out loss falls from {base_loss:.3f} to {loss:.3f}, against {loss_alone:.3f}"
    assert text.format(**result) in read("docs/benchmarks.md")


@pytest.mark.parametrize("data_parallel", [False, True])
def test_diloco_and_baseline_train_on_same_number_of_tokens(quality, data_parallel):
    result = train(quality, num_learners=2, data_parallel=data_parallel)
    assert result.num_tokens == 2 * NUM_STEPS * TOKENS_PER_STEP
    assert result.loss < 0.9 * math.log(128)


def test_standard_diloco_reduces_to_plain_training_with_one_learner(quality):
    plain = train(quality, num_learners=1, data_parallel=True)
    ours = train(quality, num_learners=1, is_synchronous=True, settings={"outer_lr": 1.0, "outer_momentum": 0.0})
    assert (ours.loss, ours.num_tokens) == pytest.approx((plain.loss, plain.num_tokens), abs=1e-4)


def test_every_family_learns(tasks):
    runs = importlib.import_module("speedup_runs")
    for family in importlib.import_module("families").FAMILIES:
        learner = runs.make_learner(runs.Recipe("adamw", 0.006, family=family), seed=0)
        batch = tasks.held_out(replace(tasks.TASKS["adamw"], num_held_out=8))
        learner.positions = list(range(8))
        for _ in range(4):
            learner.end_step()
        assert learner._loss(*batch) < 0.95 * math.log(128), family


def test_baseline_grows_when_learners_join(quality):
    ours, plain = (train(quality, num_learners=2, num_late=1, data_parallel=flag).num_tokens for flag in (False, True))
    assert plain == 1.5 * NUM_STEPS * TOKENS_PER_STEP
    assert ours == pytest.approx(plain, abs=2 * TOKENS_PER_STEP)


def test_part_time_learners_train_at_most_half_of_the_time(quality):
    num_steps = train(quality, num_learners=2, num_part_time=1).num_tokens / TOKENS_PER_STEP
    assert 1.25 * NUM_STEPS <= num_steps <= 1.5 * NUM_STEPS


@pytest.mark.parametrize("name", ["adamw", "experts"])
def test_c_implementation_trains_like_transformers(tasks, name):
    task = replace(tasks.TASKS[name], num_steps=10)
    ours = tasks.Learner(task, tasks.batches(task, 0, [0], 1), seed=0, lr=4e-3)
    model = tasks.build_model(task, 0)
    optimizer = torch.optim.AdamW(model.parameters(), lr=4e-3, weight_decay=task.weight_decay)

    def loss(inputs, targets):
        return torch.nn.functional.cross_entropy(model(inputs).logits.mT, targets)

    for batch in tasks.batches(task, 0, [0], 1):
        ours.end_step()
        loss(*batch).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close(ours.weights, dict(model.named_parameters()), rtol=0, atol=1e-4)
    assert ours.held_out_loss() == pytest.approx(loss(*tasks.held_out(task)).item(), rel=1e-4)


def test_c_implementation_differentiates_any_loss(tasks):
    task = tasks.TASKS["adamw"]
    inputs, _ = next(tasks.batches(task, 0, [0], 1))
    ours, model = tasks.SmallLlama(tasks.build_model(task, 0)), tasks.build_model(task, 0)
    ours.backward(inputs, lambda logits: logits[:, 5:9, -1].square().mean())
    model(inputs).logits[:, -1, 5:9].square().mean().backward()
    torch.testing.assert_close(ours.flat.grad, torch.cat([weight.grad.flatten() for weight in model.parameters()]))


def test_muon_matches_pytorch(tasks):
    ours, expected = torch.ones(2, 24, 8)
    muon = tasks.Float32Muon([ours], weight_decay=0.1)
    muon.param_groups[0]["lr"] = 0.1
    reference = torch.optim.Muon([expected], lr=0.1, weight_decay=0.1, adjust_lr_fn="match_rms_adamw")
    for gradient in torch.randn(3, 24, 8, generator=torch.Generator().manual_seed(0)):
        ours.grad = expected.grad = gradient
        muon.step()
        reference.step()
    torch.testing.assert_close(ours, expected, rtol=0, atol=5e-3)  # PyTorch computes in bf16


@pytest.mark.parametrize("task", ["sft", "lora", "dpo", "lora_dpo", "grpo", "reward"])
def test_one_learner_post_trains_like_the_baseline(quality, task):
    plain = train(quality, task, num_learners=1, data_parallel=True)
    ours = train(quality, task, num_learners=1, settings={"wire_format": "fp32"})
    assert plain.score != plain.initial_score
    assert (ours.score, ours.forgetting) == pytest.approx((plain.score, plain.forgetting), abs=1e-3)


@pytest.mark.parametrize(("progress", "expected"), [(0.5, 0.5), (1.5, 2.5), (3, 6)])
def test_forgetting_is_compared_at_the_same_progress(quality, progress, expected):
    def runs(progress, forgetting):
        return [quality.Result("", 0, 0, 0, 0, 0, initial_score=5, score=5 - progress, forgetting=forgetting)]

    assert quality.relative_forgetting(runs(progress, 2 * expected), [runs(1, 1), runs(2, 4)]) == pytest.approx(2)


def test_regimes_benchmark_measures_an_absence_and_resumes(tasks, quality, monkeypatch, tmp_path):
    regimes = importlib.import_module("regimes")
    monkeypatch.setitem(tasks.TASKS, "medium", replace(tasks.TASKS["medium"], num_steps=100))
    monkeypatch.setattr("quality_runs._ABSENCE_BEGINS_SECONDS", 4)
    path = tmp_path / "results.jsonl"
    for _ in range(2):
        regimes.run_missing(quality.Results(path), r"intervals=2, delays=\(0, 0", [3])
    assert len(path.read_text().splitlines()) == 1
    assert re.search(r"return together, 2 intervals .* -[\d.]+ %", regimes.tables(quality.Results(path))["absences"])


def test_learning_rate_search_finds_minimum_and_resumes(quality, monkeypatch, tmp_path):
    calls = []

    def parabola(setup, lr, seed):
        calls.append((setup.data_parallel, lr, seed))
        return quality.Result(setup.name, lr, seed, 1 + math.log(lr / 16e-3) ** 2, 0, 0)

    monkeypatch.setattr("quality_results.train", parabola)
    rows, path = quality.select("^size_107k"), tmp_path / "results.jsonl"
    for _ in range(2):
        quality.run_missing(quality.Results(path), rows, [1])
    search = [(True, 8e-3, 0), (True, 16e-3, 0), (True, 32e-3, 0)]
    assert calls == [*search, (True, 16e-3, 1), (False, 16e-3, 1)]  # the defaults are not tuned
    calls.clear()
    assert not quality.Results(path).is_stale(rows[0].setup)
    monkeypatch.setattr("quality_results.training_stamp", lambda _, is_baseline: "first" if is_baseline else "second")
    assert quality.Results(path).is_stale(rows[0].setup)
    quality.run_missing(quality.Results(path), rows, [1])
    assert calls == [(False, 16e-3, 1)]


def test_runs_from_another_base_model_are_replaced_and_never_compared(quality, monkeypatch, tmp_path):
    base = "first"
    monkeypatch.setattr("quality_results.base_digest", lambda task: base)
    monkeypatch.setattr(
        "quality_results.train", lambda setup, lr, seed: quality.Result(setup.name, lr, seed, 1, 0, 0, base_digest=base)
    )
    row, results = quality.select("^lora_2_dpo")[0], quality.Results(tmp_path / "results.jsonl")
    quality.run_missing(results, [row], [1, 2], searches=False)
    base = "second"
    results.measure(row.setup, row.rate(results), 1)
    assert row.runs(results) == ([], [])
    quality.run_missing(results, [row], [1], searches=False)
    assert [run.base_digest for runs in row.runs(results) for run in runs] == ["second", "second"]
