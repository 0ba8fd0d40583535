"""Smoke tests for the fast benchmarks. `make test-extra SUITE=benchmarks` also runs slow_benchmarks.py."""

import json
import re
from pathlib import Path

import pytest
from support.benchmark_runs import BENCHMARKS, figures, run_benchmark

pytestmark = [pytest.mark.distributed, pytest.mark.long]

WHOLE_JOB = "whole_job_virtual.py --num-parameters 5000000"  # 4 fragments cost less CPU time than the default 24


def scripts_run_by(name):
    return set(re.findall(r'"(\w+\.py)[ "]', Path(__file__).with_name(name).read_text(encoding="utf-8")))


def test_every_benchmark_is_indexed_and_tested():
    index = (BENCHMARKS / "README.md").read_text(encoding="utf-8")
    commands = {BENCHMARKS / name for name in re.findall(r"\]\((\w+/\w+\.py)\)", index)}
    tested = scripts_run_by("test_benchmarks.py") | scripts_run_by("slow_benchmarks.py")
    assert {path.name for path in commands} - tested == set()
    for part in set(BENCHMARKS.rglob("[!_]*.py")) - commands:
        sources = [path.read_text(encoding="utf-8") for path in BENCHMARKS.rglob("*.py") if path != part]
        use = rf'(from|import) (\w+\.)?{part.stem}\b|"{part.name}"'
        assert any(re.search(use, source) for source in sources), f"{part.name} is neither in the index nor used"


@pytest.mark.parametrize("script", sorted({*scripts_run_by("slow_benchmarks.py"), "speedup.py"}))
def test_slow_benchmark_prints_help(script, tmp_path):
    assert f"usage: {script}" in run_benchmark(f"{script} --help", tmp_path)


def test_plan_and_status_predict_the_traffic(tmp_path):
    output = run_benchmark("traffic.py --only lora", tmp_path)
    measured, planned = figures(output, "^lora # #")
    assert planned == pytest.approx(measured, rel=0.25)


def test_merge_rate_benchmark_runs(tmp_path):
    output = run_benchmark("merge_rate.py --millions 0.5 --width 256 --merges 3 --wire-format int4", tmp_path)
    assert figures(output, "current: merge # ms, # copies")[1] > figures(output, "lower bounds: merge # copies")[0] > 3


def test_syncer_rate_benchmark_runs(tmp_path):
    output = run_benchmark("syncer_rate.py --layers 2 --width 64 --learners 2 --merges 5", tmp_path)
    assert min(figures(output, f"{name}: # merges per second")[0] for name in ("current", "plan")) > 0


def test_large_model_benchmark_runs(tmp_path):
    output = run_benchmark("large_model.py --model 1M --learners 2", tmp_path)
    new, resumed = (figures(output, f"{name}: # merges, .* # bytes per parameter") for name in ("new run", "resumed"))
    assert 24 < new[0] < resumed[0]
    assert min(new[1], resumed[1]) > 12


@pytest.mark.parametrize("layout", ["cloud", "homes", "together"])
def test_two_homes_finish_sooner_than_one_machine_and_as_planned(layout, tmp_path):
    output = run_benchmark(f"{WHOLE_JOB} {layout}", tmp_path)
    assert figures(output, "plan expects #") == pytest.approx(figures(output, "written at #"), rel=0.15)
    assert figures(output, "and # until every")[0] > 1.2
    assert 1.5 < figures(output, "The speedup is #,")[0] < 2


def test_plan_counts_what_the_learner_beside_the_syncer_trains_during_the_last_uploads(tmp_path):
    output = run_benchmark(f"{WHOLE_JOB} together --steps 200 --upload-steps 700", tmp_path)
    assert figures(output, "plan expects #") == pytest.approx(figures(output, "written at #"), rel=0.15)


def test_learners_with_nearly_equal_links_stop_together_and_finish_as_planned(tmp_path):
    output = run_benchmark(f"{WHOLE_JOB} cloud --steps 200 --upload-steps 700", tmp_path)
    assert figures(output, "written at #") == pytest.approx(figures(output, "plan expects #"), rel=0.05)
    assert figures(output, r"training #.*\n.*training #") == pytest.approx([100, 100], rel=0.1)


def test_friend_that_would_deliver_too_late_delays_neither_the_model_nor_the_plan(tmp_path):
    output = run_benchmark(f"{WHOLE_JOB} homes --steps 200 --upload-steps 700", tmp_path)
    assert figures(output, "written at #") + figures(output, "plan expects #") == pytest.approx([200, 200], rel=0.05)


def test_manual_shows_the_stored_gpu_results(tmp_path):
    table = run_benchmark("gpu_table.py --report", tmp_path, may_miss_target=True).strip()
    assert "Held-out loss, 4 learners" in table
    assert table in (Path(__file__).parents[2] / "docs" / "benchmarks.md").read_text(encoding="utf-8")


def test_gpu_benchmark_is_rehearsed_on_the_cpu(tmp_path):
    command = "gpu_table.py loss-1 pair --tiny --results results.jsonl --work-dir work"
    output = run_benchmark(command, tmp_path, may_miss_target=True)
    assert figures(output, r"Whitened merges, two learners with 1 B \| # %")[0] > 0
    alone, pair = map(json.loads, (tmp_path / "results.jsonl").read_text().splitlines())
    assert alone["loss"] < alone["curve"][0][1]
    assert (pair["device"], len(pair["parts"])) == ("CPU", 2)
