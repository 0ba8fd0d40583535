"""Tests many in-process runs with random faults. See tests/core for thousands more that use a simulated clock."""

from __future__ import annotations

from pathlib import Path

import pytest
from random_runs import random_run

pytestmark = pytest.mark.long


@pytest.mark.parametrize("seed", range(20))
def test_all_tokens_are_counted_despite_random_faults(tmp_path: Path, seed: int) -> None:
    random_run(tmp_path, seed)
