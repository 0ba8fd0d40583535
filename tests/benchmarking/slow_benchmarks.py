"""Smoke tests for benchmarks that are too slow for CI. Run them with `make test-extra SUITE=benchmarks`."""

import math
import re

import pytest
from support.benchmark_runs import BENCHMARKS, figures, run_benchmark

pytestmark = [pytest.mark.distributed, pytest.mark.long]

UNTRAINED_LOSS = math.log(256)  # of a byte-level model


def test_simulator_vs_paper_benchmark_runs(tmp_path):
    output = run_benchmark("simulator_vs_paper.py", tmp_path)
    assert figures(output, "60 cells: root mean square error # points")[0] < 3
    assert figures(output, "# of 60 cells within 15 %")[0] >= 50


def test_learner_memory_benchmark_runs(tmp_path):
    output = run_benchmark("learner_memory.py --millions 10 --step-seconds 0.05 --limit 100", tmp_path)
    for phase in ("train", "evaluate", "finish"):
        assert figures(output, f"{phase} # bytes per parameter")[0] > 4  # the fp32 anchor
    assert figures(output, "^# merges")[0] >= 9  # one for each fragment of this model


def test_remote_export_benchmark_runs(tmp_path):
    output = run_benchmark("remote_export.py --gigabytes 0.05", tmp_path, may_miss_target=True)
    assert figures(output, "A learner's download of # GB")[0] == 0.05
    (seconds,) = figures(output, "The export: # s")
    parts = figures(output, "writing: # s; downloading and checking: # s")
    assert 0 < seconds == pytest.approx(sum(parts), abs=0.2)


def test_disk_writes_benchmark_runs(tmp_path):
    output = run_benchmark("disk_writes.py --layers 2 --width 64 --step-seconds 2", tmp_path)
    pattern = "current: # MB per step, .* # lagging downloads; recovery of # merges with # lost"
    keeping_up, lagging = (figures(output, f"{name}, {pattern}") for name in ("keeping up", "one lagging"))
    assert 0 < keeping_up[0] < lagging[0]
    assert keeping_up[1] == 0 < lagging[1]
    assert lagging[2] > lagging[3] == 0


def test_plan_benchmark_runs(tmp_path):
    output = run_benchmark("plan.py --layers 2 --steps 8 --step-seconds 0.3", tmp_path, may_miss_target=True)
    for name in ("received", "sent", "syncer memory", "learner memory", "tape"):
        planned, measured = figures(output, f"^{name} # #")
        assert planned == pytest.approx(measured, rel=0.5), output


def test_faulty_learner_benchmark_runs(tmp_path):
    output = run_benchmark("faulty_learner.py --seeds 1 --steps 16 --fragments 2", tmp_path, may_miss_target=True)
    assert figures(output, "^30x rate from the start: .* # exclusions; healthy") == [1]
    assert figures(output, "^equal learners: loss #, # updates merged")[1] > 50


def test_short_recipe_loses_no_more_without_accumulation(tmp_path):
    output = run_benchmark("grid.py --cells short --seeds 41 --results new.jsonl", tmp_path)
    pattern = "short-{}-accumulation, seed 41: the loss changes by #%"
    without, divided = (figures(output, pattern.format(name))[0] for name in ("without", "with"))
    # The seeds of either cell are up to 6.5 points apart.
    assert without < divided + 6.5


def test_grid_fine_tunes_a_hub_model(tmp_path, hub_environment):
    command = "grid.py --cells minilm --results new.jsonl"
    output = run_benchmark(command, tmp_path, environment=hub_environment, may_miss_target=True)
    assert figures(output, "progress #")[0] > 0.5


def test_whitening_is_faster_than_in_fp32_and_divides_among_threads(tmp_path):
    output = run_benchmark("whitening_time.py --width 1024", tmp_path)
    assert figures(output, "^One thread is # times")[0] > 1.5
    assert figures(output, "^16 threads, computed: .*, # times")[0] > 4


def test_replacements_benchmark_meets_its_target(tmp_path):
    output = run_benchmark("replacements.py", tmp_path)
    assert 0 < figures(output, "with kills: loss #")[0] <= 1.01 * figures(output, "without kills: loss #")[0]


def test_real_traffic_benchmark_uploads_less_than_bf16(tmp_path, hub_environment):
    output = run_benchmark("real_traffic.py --steps 8", tmp_path, environment=hub_environment, may_miss_target=True)
    assert 0 < figures(output, "auto: loss #, # GB up")[1] < 0.5 * figures(output, "bf16: loss #, # GB up")[1]


def test_callback_overhead_benchmark_runs(tmp_path):
    output = run_benchmark("callback_overhead.py --steps 3 --divided", tmp_path, may_miss_target=True)
    assert figures(output, "3 steps, # merges")[0] >= 24
    assert 0 < figures(output, "callback: mean # ms")[0] < figures(output, "step: mean # ms")[0]


def test_data_distribution_benchmark_runs(tmp_path):
    output = run_benchmark("data_distribution.py", tmp_path, may_miss_target=True)
    small, large = (figures(output, f"^{size:,} examples: ledger # bytes")[0] for size in (10**7, 10**8))
    assert 0 < large < 2 * small
    distribution, step = figures(output, "distribution # ms of a step of # ms")
    assert 0 < distribution < step


def test_overlap_check_benchmark_runs(tmp_path):
    output = run_benchmark("overlap_check.py", tmp_path, may_miss_target=True)
    check, step = figures(output, "check # ms of a step of # ms")
    assert 0 < check < step
    assert figures(output, "2,000,000 examples: shared #%")[0] == pytest.approx(20, abs=5)


def test_stream_work_benchmark_meets_its_targets(tmp_path):
    output = run_benchmark("stream_work.py", tmp_path)
    assert figures(output, "100,000 shards: ledger # bytes")[0] < 1e6


def test_parquet_memory_benchmark_runs(tmp_path):
    # With an option, Python starts without the preloaded libraries.
    output = run_benchmark("parquet_memory.py --megabytes 40", tmp_path, python_options="-u", may_miss_target=True)
    peak, before = figures(output, "one row group, files of 40 MB: peak # MB, # MB")
    assert peak > before > 0


def test_parquet_traffic_benchmark_meets_its_target(tmp_path):
    output = run_benchmark("parquet_traffic.py --num-rows 25000", tmp_path)
    ratio, num_requests = figures(output, "1,000 rows, columns=None: fetched # times in # requests")
    assert ratio <= 1.2
    assert num_requests < 25


def test_shared_files_benchmark_meets_its_target(tmp_path):
    assert figures(run_benchmark("shared_files.py", tmp_path), "waits have added #%")[0] <= 2


def test_shard_scaling_benchmark_runs(tmp_path):
    command = "shard_scaling.py --shards 1 2 --millions 0.48 --seconds 12"
    # With an option, Python starts without the preloaded libraries.
    output = run_benchmark(command, tmp_path, python_options="-u", may_miss_target=True)
    for num_shards in (1, 2):
        rate, share = figures(output, f"--syncer-shards {num_shards}: # Mbit/s.* share of the state #")
        assert rate > 0
        assert share == pytest.approx(1 / num_shards, rel=0.2)


def test_trl_trainers_benchmark_runs(tmp_path):
    output = run_benchmark("trl_trainers.py --methods sft --seeds 1", tmp_path, may_miss_target=True)
    assert min(figures(output, "sft: learners #, plain #")) > 0.1


def test_router_bias_benchmark_runs(tmp_path):
    output = run_benchmark("router_bias.py --models afmoe --seeds 1 --steps 200", tmp_path, may_miss_target=True)
    (alone,) = figures(output, "afmoe, one machine: loss #")
    assert alone < 2.4  # Guessing gives 3.47.
    # The export is from the second kill, before the end of training.
    for row, tolerance in {"one machine": 0, "learners": 0.05, "export": 0.15, "adopting": 0.05}.items():
        loss, _, largest_bias = figures(output, f"afmoe, {row}: loss #, load #, largest bias #")
        assert loss <= (1 + tolerance) * alone
        assert largest_bias > 0


def test_device_memory_benchmark_runs(tmp_path):
    emulator = str(BENCHMARKS.parent / "tests" / "cuda_emulator")
    output = run_benchmark("device_memory.py --millions 200", tmp_path, python_options=emulator, may_miss_target=True)
    host, pinned, in_workers = figures(output, "rank 0: host #, of which pinned # and in DataLoader workers #")
    assert host > 4  # the fp32 anchor
    assert 0 < pinned < 2
    assert in_workers < 1


def test_long_run_benchmark_runs(tmp_path):
    output = run_benchmark("long_run.py --merges 30 60 --learners 2", tmp_path, may_miss_target=True)
    assert figures(output, "memory ratio: syncer #, report #, replay #") == pytest.approx([1, 1, 1], abs=0.2)


def test_race_benchmark_runs(tmp_path):
    options = "--systems DDP hf-diloco --links fast --steps 100 --kills 1 --results new"
    output = run_benchmark(f"race.py {options}", tmp_path)
    for system in ("DDP", "hf-diloco"):
        paused_percent, loss, efficiency = figures(output, rf"{system} \| \d+ \| #% \| # \| #")
        assert loss < math.log(4096)  # the size of the vocabulary
        assert 0 < efficiency < 1
        assert 0 < paused_percent < 100


def test_whole_job_benchmark_runs(tmp_path):
    output = run_benchmark("whole_job.py new cloud --steps 60 --upload-steps 20", tmp_path, may_miss_target=True)
    assert 0 < figures(output, "The speedup is #,")[0] < 2
    base, alone, saved = figures(output, "base #, one machine #, saved #")
    assert max(alone, saved) < base


def test_whole_job_benchmark_times_ddp(tmp_path):
    output = run_benchmark("whole_job.py new cloud --steps 60 --upload-steps 5 --ddp", tmp_path)
    assert min(figures(output, "steps of # and # s")) > 5


def test_message_costs_about_the_same_with_many_learners(tmp_path):
    output = run_benchmark("many_learners.py 4 128", tmp_path)
    few, many = map(float, re.findall(r"([\d.]+) ms per message", output))
    assert many <= 1.5 * few
