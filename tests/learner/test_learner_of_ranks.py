"""Tests that multi-rank learners read and write the same parameters as a single process in every parallel layout."""

import sys
from pathlib import Path

import pytest
from support.children import Process

SCRIPT = Path(__file__).parent / "learner_of_ranks.py"

pytestmark = pytest.mark.distributed


def assert_equal_to_one_process(directory, kinds, num_ranks=2):
    ranks = [
        Process([sys.executable, SCRIPT, directory / "store", rank, num_ranks, *kinds], directory / f"rank-{rank}.log")
        for rank in range(num_ranks)
    ]
    codes = [rank.wait() for rank in ranks]
    said = "\n".join(rank.tail(1 << 20) for rank in ranks)
    assert codes == [0] * num_ranks, said
    for kind in kinds:
        assert all(f"rank {rank}: {kind} is equal" in said for rank in range(num_ranks)), said


@pytest.mark.long
def test_ddp_and_fsdp2_match_single_process(tmp_path):
    assert_equal_to_one_process(tmp_path, ["ddp", "fsdp2", "fsdp2-schedule-free", "hsdp"])


@pytest.mark.long
def test_hsdp_on_four_ranks_matches_single_process(tmp_path):
    assert_equal_to_one_process(tmp_path, ["hsdp"], num_ranks=4)


@pytest.mark.long
@pytest.mark.extended
def test_compiled_and_lora_models_match_single_process(tmp_path):
    assert_equal_to_one_process(
        tmp_path, ["compile", "fsdp2-compile", "accelerate-fsdp2", "lora-ddp", "lora-ddp-bf16", "lora-fsdp2"]
    )


@pytest.mark.long
def test_deepspeed_matches_single_process(tmp_path):
    pytest.importorskip("deepspeed", reason="DeepSpeed is not installed: pip install -e '.[dev-long]'")
    assert_equal_to_one_process(tmp_path, ["zero-1", "zero-2", "zero-3", "masters-1", "masters-2", "masters-3"])
