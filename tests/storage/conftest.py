"""Fixtures for the storage tests."""

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import torch
from made_up_run import MadeUpRun


@pytest.fixture
def make_run(tmp_path: Path) -> Iterator[Callable[..., MadeUpRun]]:
    made: list[MadeUpRun] = []

    def make(**settings: Any) -> MadeUpRun:
        torch.manual_seed(0)
        made.append(MadeUpRun(tmp_path / "run", **settings))
        return made[-1]

    yield make
    for run in made:
        run.tape.close()
