"""A few runs with random faults. test_many_random_runs.py has two hundred."""

from __future__ import annotations

from pathlib import Path

import pytest
from random_runs import random_run

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("seed", range(1000, 1006))
def test_random_faults_account_for_all_tokens(tmp_path: Path, seed: int) -> None:
    random_run(tmp_path, seed)
