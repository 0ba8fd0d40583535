"""Tests that the quality benchmark is fair and that docs/quality.md matches its recorded results."""

import html
import importlib
import json
import math
import re
from dataclasses import replace

import pytest
import torch
from support.benchmark_runs import BENCHMARKS

from hf_diloco.algorithm import orthogonalize
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.tools.simulate.merge_cost import SyncerCpu
from hf_diloco.tools.simulate.plan import Needs, Site

pytestmark = pytest.mark.fast

NUM_STEPS, TOKENS_PER_STEP = 32, 64


@pytest.fixture
def load(monkeypatch):
    monkeypatch.syspath_prepend(BENCHMARKS / "quality")
    return importlib.import_module


@pytest.fixture
def tasks(load, monkeypatch, tmp_path_factory):
    """Shrink all tasks."""
    monkeypatch.setattr("workloads.text.CACHE", tmp_path_factory.getbasetemp() / "quality")
    tasks = load("workloads.tasks").TASKS
    for name, task in tasks.items():
        tiny = replace(task, llama=(1, 32, 32), num_steps=NUM_STEPS, batch_size=2, num_held_out=64)
        monkeypatch.setitem(tasks, name, tiny if task.text == "features" else replace(tiny, text="_t*.py"))
    return tasks


@pytest.fixture
def quality(load, tasks):
    return load("quality_runs")


def train(quality, task="adamw", **options):
    # A model of this size has one fragment, and a learner joins within a step.
    return quality.train(quality.Setup(task, num_parameters=10**6, **options), 4e-3, 0)


def read(page):
    return (BENCHMARKS.parent / page).read_text("utf-8")


def test_docs_match_the_recorded_results(load):
    pages, speedup = load("runner.published").tables(), load("speedup")
    pages[speedup.PAGE] |= speedup.tables(speedup.Runs(speedup.RESULTS))
    for page, tables in pages.items():
        shown = dict(re.findall(r"<!-- table: (\w+) -->\n((?:\|.*\n)*)", page.read_text("utf-8")))
        assert shown == {name: f"{table}\n" for name, table in tables.items()}


def percent(change):
    return f"{100 * abs(change):.1f} % {'higher' if change > 0 else 'lower'}"


def test_readme_compares_the_long_runs_with_their_controls(load):
    published = load("runner.published")
    for label, alone in published.single_machines().items():
        assert f"{label}: {alone.loss:.3f}" in html.unescape(read("docs/long-run.svg"))
    for cell, label in published.LONG_FLEETS.items():
        record = published.long_record(cell)
        assert f"{label}: {record.measures.loss:.3f}" in read("docs/long-run.svg")
        assert f"| {percent(record.change)} | {published.speedup(record):.1f} |" in read("README.md")


def test_readme_gives_the_fleets_and_the_worst_result_of_the_grid(load):
    published, cells = load("runner.published"), load("runner.cells")
    with_defaults = cells.CELLS.keys() - cells.GROUPS["algorithms"].keys() - cells.GROUPS["formats"].keys()
    pretraining = [
        cell for cell in with_defaults if any(not one.measures.score for one in published.fresh_records(cell))
    ]
    assert max(pretraining, key=published.mean_change) == "best-home"
    for cell in ("best", "best-home", "best-16", "best-32", "best-undamped"):
        assert percent(published.mean_change(cell)) in read("README.md")


def test_plan_knows_in_which_cells_the_syncer_has_time_to_damp(load):
    published, runs = load("runner.published"), load("runner.recipe_runs")
    planned, found = {}, {}
    for name, cell in load("runner.cells").CELLS.items():
        job, records = cell.run, published.fresh_records(name)
        if not isinstance(job, runs.Job) or not records or "muon" in name or job.recipe.reads_chains:
            continue
        link, cpu = runs.LINKS[job.links], SyncerCpu(job.num_syncer_cores)
        site = Site(
            num_learners=job.num_machines,
            step_seconds=job.step_seconds / job.num_machines,
            learner_mbit=8e-6 * (link.upload_bytes_per_second or link.bytes_per_second),
            learner_download_mbit=8e-6 * link.bytes_per_second,
            syncer_mbit=math.inf,
        )
        needs = Needs({"all": (10**9,)}, job.config, job.num_machines, site=site)
        # Even a syncer that is too slow whitens the first merge, before it has measured one.
        fleet = job.num_machines, job.step_seconds, job.links, job.num_syncer_cores, job.config.damping
        planned[fleet] = needs.may_whiten and needs.whitening(cpu, site.step_seconds) is not None
        found[fleet] = found.get(fleet, False) or any(record.measures.damped_share > 0.5 for record in records)
    # One core just suffices for steps of 3 s, but not with the time for TLS, which only the plan counts.
    assert planned == found | {(4, 3, "fast", 1, "auto"): False}
    assert [found[4, step_seconds, "fast", 1, "auto"] for step_seconds in (3, 2)] == [True, False]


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


def test_every_family_learns(load, tasks):
    runs = load("runner.recipe_runs")
    for family in load("workloads.families").FAMILIES:
        learner = runs.make_learner(runs.Recipe("adamw", 0.006, family=family), seed=0)
        batch = load("workloads.data").held_out(replace(tasks["adamw"], num_held_out=8))
        learner.positions = list(range(8))
        for _ in range(4):
            learner.end_step()
        assert learner.batch_loss(*batch) < 0.95 * math.log(128), family


def test_cosine_schedule_warms_up_and_decays_to_its_floor(load, tasks):
    task = replace(tasks["adamw"], num_steps=7500, warmup_share=0.01, cosine_floor=0.1)
    shares = [load("workloads.learner").rate_share(task, step) for step in (0, 74, 75 + 7425 // 3, 7500)]
    assert shares == pytest.approx([1 / 75, 1, 0.775, 0.1])


def test_baseline_grows_when_learners_join(quality):
    ours, plain = (train(quality, num_learners=2, num_late=1, data_parallel=flag).num_tokens for flag in (False, True))
    assert plain == 1.5 * NUM_STEPS * TOKENS_PER_STEP
    assert ours == pytest.approx(plain, abs=2 * TOKENS_PER_STEP)


def test_part_time_learners_train_at_most_half_of_the_time(quality):
    num_steps = train(quality, num_learners=2, num_part_time=1).num_tokens / TOKENS_PER_STEP
    assert 1.25 * NUM_STEPS <= num_steps <= 1.5 * NUM_STEPS


@pytest.mark.parametrize(("name", "num_experts"), [("adamw", 1), ("bpe", 16)])
def test_c_implementation_trains_like_transformers(load, tasks, name, num_experts):
    data, learners = load("workloads.data"), load("workloads.learner")
    task = replace(tasks[name], num_steps=10, num_experts=num_experts)
    ours = learners.Learner(task, data.batches(task, 0, [0], 1), seed=0, lr=4e-3)
    model = learners.build_model(task, 0)
    optimizer = torch.optim.AdamW(model.parameters(), lr=4e-3, weight_decay=task.weight_decay)

    def loss(inputs, targets):
        return torch.nn.functional.cross_entropy(model(inputs).logits.mT, targets)

    for batch in data.batches(task, 0, [0], 1):
        ours.end_step()
        loss(*batch).backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    torch.testing.assert_close(ours.weights, dict(model.named_parameters()), rtol=0, atol=1e-4)
    assert ours.held_out_loss() == pytest.approx(loss(*data.held_out(task)).item(), rel=1e-4)


def test_c_implementation_raises_the_second_beta_like_a_real_learner(load, tasks):
    def weights(beta2, num_learners):
        task = replace(tasks["adamw"], beta2=beta2)
        learner = load("workloads.learner").Learner(
            task, load("workloads.data").batches(task, 0, [0], 1), seed=0, lr=0.01
        )
        learner.schedule = learner.schedule._replace(memory_factor=num_learners)
        for _ in range(5):
            learner.end_step()
        assert learner.optimizers[0].param_groups[0]["betas"] == (0.9, beta2)
        return learner.weights

    torch.testing.assert_close(weights(0.95, 8), weights(0.95 ** (1 / 8), 1), rtol=0, atol=1e-5)


def test_c_implementation_differentiates_any_loss(load, tasks):
    task, build_model = tasks["adamw"], load("workloads.learner").build_model
    inputs, _ = next(load("workloads.data").batches(task, 0, [0], 1))
    ours, model = load("workloads.small_llama").SmallLlama(build_model(task, 0)), build_model(task, 0)
    ours.backward(inputs, lambda logits: logits[:, 5:9, -1].square().mean())
    model(inputs).logits[:, -1, 5:9].square().mean().backward()
    torch.testing.assert_close(ours.flat.grad, torch.cat([weight.grad.flatten() for weight in model.parameters()]))


def test_muon_matches_pytorch(load):
    ours, expected = torch.ones(2, 24, 8)
    muon = load("workloads.muon").Float32Muon([ours], weight_decay=0.1)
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


def test_new_head_learns_like_the_baseline_on_one_learner(quality):
    plain = train(quality, "head", num_learners=1, data_parallel=True)
    ours = train(quality, "head", num_learners=1, settings={"wire_format": "fp32"})
    assert ours.loss == pytest.approx(plain.loss, abs=1e-3)
    assert ours.loss < math.log(100)


def test_learner_in_an_outage_keeps_training_and_lengthens_the_interval(load, quality):
    outages = tuple(load("runner.combined_runs").Outage(learner_id, 4, 24) for learner_id in (0, 1))
    connected, cut_off = (train(quality, num_learners=2, outages=one) for one in ((), outages))
    assert cut_off.num_tokens == connected.num_tokens
    assert cut_off.mean_interval > 1.5 * connected.mean_interval


@pytest.mark.parametrize("has_curve", [False, True])
def test_job_is_measured_against_one_machine(load, quality, monkeypatch, tmp_path, has_curve):
    runs = load("runner.recipe_runs")
    recipe = runs.Recipe("adamw", 4e-3, num_steps=20, batch_size=2)
    job = runs.Job(recipe, num_machines=2, accumulation=2, step_seconds=12, num_fragments=2)
    monkeypatch.setitem(quality.CELLS, "tiny", load("runner.cells").Cell(job, has_curve=has_curve))
    record = quality.measure("tiny", 0, quality.Results(tmp_path / "results.jsonl"))
    assert record.baseline.loss == runs.train_alone(recipe, 0).loss
    assert record.measures.loss < 0.9 * math.log(128)
    assert abs(record.change) < 0.1
    for run in record.measures, record.baseline:
        if has_curve:
            assert len(run.curve) >= 9
            assert 0 < run.seconds_until(run.loss + 0.1) < run.seconds
        else:
            assert run.curve is None


@pytest.mark.parametrize(("width", "num_parameters", "num_rows"), [(64, 10**9, 1), (128, 10**9, 2), (64, 10**6, 32)])
def test_undamped_merges_get_the_share_of_rows_of_the_real_size(load, quality, tasks, width, num_parameters, num_rows):
    tasks["adamw"] = replace(tasks["adamw"], llama=(1, width, width))
    run = load("runner.cells").Combined(quality.Setup("adamw", num_parameters=num_parameters), 4e-3)
    fragment = FragmentLayout.build({"weight": (width, width)}, 1).fragments[0]

    def heights():
        return {blocks.shape[1] for blocks in orthogonalize.batches(torch.zeros(width * width), fragment)}

    with load("runner.measurement").real_share_of_rows(run):
        assert heights() == {num_rows} - {1}  # Single rows are left as they are.
    assert heights() == {32}
