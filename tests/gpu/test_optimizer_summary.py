"""Tests that every layout reads and writes the same optimizer summary, without waiting for the device."""

import sys
from pathlib import Path

import pytest
import summarize_optimizer
import torch
from summarize_optimizer import LAYOUTS, NUM_STEPS, make_model
from support.children import Process

from hf_diloco.algorithm.optimizer_summary import OptimizerSummary, SummaryLayout

pytestmark = [pytest.mark.distributed, pytest.mark.devices(2)]

RANKS = Path(__file__).parents[1] / "distributed" / "ranks.py"


def test_ddp_fsdp2_and_zero_read_and_write_the_same_summary(tmp_path):
    process = Process([sys.executable, RANKS, 2, summarize_optimizer.__file__, tmp_path], tmp_path / "log.txt", {})
    assert process.wait(800) == 0, process.tail()
    layout = SummaryLayout({name: weight.shape for name, weight in make_model().named_parameters()})
    for rank in range(2):
        results = torch.load(tmp_path / f"results-{rank}.pt")
        assert len(results) == 2 * len(LAYOUTS)
        for (name, role), result in results.items():
            reference = results["ddp", role]
            summary, expected = (OptimizerSummary.decode(layout, one["summary"]) for one in (result, reference))
            assert summary.num_steps == (NUM_STEPS if role == "first" else 2 * NUM_STEPS), name
            assert torch.allclose(summary.means, expected.means, rtol=1e-3, atol=0), (name, role)
            assert (summary.codes.int() - expected.codes.int()).abs().max() <= 1, (name, role)
            assert torch.allclose(result["outputs"], reference["outputs"], atol=1e-4), (name, role)
            assert not result["waits"], (name, role)
