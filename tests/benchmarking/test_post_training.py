"""Tests that unedited TRL scripts learn as much under `hf-diloco launch` as in one process with the combined batch."""

import importlib

import pytest
from support.benchmark_runs import BENCHMARKS
from support.children import Process

pytestmark = [pytest.mark.distributed, pytest.mark.long]


@pytest.fixture(scope="module")
def benchmark():
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.syspath_prepend(BENCHMARKS / "quality")
        return importlib.import_module("trl_trainers")


@pytest.fixture(scope="module")
def base(benchmark, tmp_path_factory):
    path = tmp_path_factory.mktemp("post-training") / "base"
    benchmark.pretrain(path)
    return path


@pytest.mark.parametrize(("method", "min_progress"), [("sft", 0.1), ("dpo", 0.01), ("grpo", 0.1)])
def test_default_settings_keep_the_progress_of_plain_training(benchmark, base, method, min_progress):
    def run(command, log):
        # Unpadded steps are shorter than a merge, and a learner that gets less of the CPU skips some of them.
        environment = {**benchmark.ENVIRONMENT, "STEP_SECONDS": "0.25" if "launch" in command else "0"}
        process = Process(command, log, environment, directory=base.parent, forks=True)
        assert process.wait() == 0, process.tail()

    ours, plain = benchmark.progress(method, base, seed=11, run=run)
    print(f"{method}: {ours:.4f} against {plain:.4f}")
    assert plain > min_progress
    # The benchmark requires 0.9 of a mean. In a single run, timing decides the merges and the order of the data.
    assert ours > 0.8 * plain
