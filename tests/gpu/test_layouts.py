"""Tests that a single learner matches plain training for every parallel layout and stopping condition."""

import json
import sys
from pathlib import Path

import pytest
import train_layouts
from support.children import Process
from train_layouts import LAST_STEPS, LAYOUTS

pytestmark = pytest.mark.distributed

RANKS = Path(__file__).parents[1] / "distributed" / "ranks.py"


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.devices(layout.num_ranks)) for name, layout in LAYOUTS.items()]
)
def test_single_learner_matches_plain_training(tmp_path, name):
    layout = LAYOUTS[name]
    launcher = [RANKS, layout.num_ranks] if layout.num_ranks > 1 else []
    environment = {} if launcher else {"CUDA_VISIBLE_DEVICES": "0"}
    command = [sys.executable, *launcher, train_layouts.__file__, name, tmp_path]
    process = Process(command, tmp_path / "log.txt", environment)
    assert process.wait(800) == 0, process.tail()
    for rank in range(layout.num_ranks):
        results = json.loads((tmp_path / f"results-{rank}.json").read_text())
        assert len(results) == len(layout.endings) * len(LAST_STEPS)
        for result in results:
            assert result["last_change"] > 1e-3, result
            assert result["learner_error"] < 1e-6, result
            assert not result["waits"], result
            if rank == 0:
                assert result["run_error"] < 1e-6, result
                assert result["tokens"] == [result["tokens_read"], result["tokens_read"], 0], result


@pytest.mark.devices(2)
def test_two_ranks_agree_on_the_best_model(tmp_path):
    command = [sys.executable, RANKS, 2, Path(__file__).with_name("select_best.py"), tmp_path]
    process = Process(command, tmp_path / "log.txt", {})
    assert process.wait(800) == 0, process.tail()
