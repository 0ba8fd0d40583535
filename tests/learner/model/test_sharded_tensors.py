"""Tests that fragments read from DTensors match the full tensors, and that ambiguous layouts are rejected."""

import sys
from pathlib import Path

import pytest
from support.children import Process, wait_until

pytestmark = [pytest.mark.distributed, pytest.mark.long]

SCRIPT = Path(__file__).with_name("sharded_tensors.py")


def test_fragments_match_full_tensors_on_2d_mesh(tmp_path):
    ranks = [Process([sys.executable, SCRIPT, tmp_path / "store", rank], tmp_path / f"{rank}.log") for rank in range(4)]
    wait_until(lambda: not any(rank.running() for rank in ranks), "the ranks to exit")
    assert [rank.wait() for rank in ranks] == [0] * 4, "\n".join(rank.tail(1500) for rank in ranks)
