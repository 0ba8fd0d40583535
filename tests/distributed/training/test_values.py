"""Tests that a single learner over a real connection matches plain training and ends with the syncer's parameters."""

from pathlib import Path
from typing import Any

import pytest
import torch
from processes import start_script

from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run

pytestmark = pytest.mark.distributed


def flat(values: dict[str, torch.Tensor]) -> torch.Tensor:
    return torch.cat([values[name].flatten().double() for name in sorted(values)])


def test_single_learner_matches_plain_training(start_run: Any, tmp_path: Path) -> None:
    options = {"max_steps": 120, "hidden_size": 32, "learning_rate": 1e-3}
    plain = start_script(tmp_path, "plain", {}, data_seed=0, **options)
    run = start_run(num_fragments=6, sync_every=24, outer_lr=1.0, outer_momentum=0.0, wire_format="fp32")
    learner = run.start_learner(0, **options)
    for process in (plain, learner, run.syncer):
        assert process.wait() == 0, process.tail()
    merges = [line["fragment_index"] for line in run.rounds()]
    assert min(merges.count(index) for index in range(6)) >= 3
    start, theirs = (flat(torch.load(tmp_path / f"plain.{name}")) for name in ("start.pt", "pt"))
    held = torch.load(run.path / "learner-0.pt")
    assert float((flat(held) - theirs).norm() / (theirs - start).norm()) <= 1e-4
    saved = latest_run(RunDirectory(run.directory, create=False)).tensors()
    assert all(torch.equal(saved[name], held[name]) for name in saved)
