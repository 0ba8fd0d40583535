"""A few runs with random faults. See test_many_random_runs.py for the full set of 200 runs."""

from __future__ import annotations

from pathlib import Path

import pytest
from random_runs import random_run

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("seed", range(1000, 1006))
def test_all_tokens_are_counted_despite_random_faults(tmp_path: Path, seed: int) -> None:
    random_run(tmp_path, seed)
