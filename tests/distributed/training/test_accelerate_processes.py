"""Tests that run Accelerate training loops as learners in separate processes."""

import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from processes import TWO_RANKS, start_script
from support.children import wait_until

from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run

pytestmark = [pytest.mark.distributed, pytest.mark.long]

SCRIPT = Path(__file__).parents[1] / "train_loop.py"
STEPS = 20


def test_preempted_loop_saves_and_resumes(start_run: Any) -> None:
    run = start_run(script=SCRIPT, num_fragments=4, sync_every=4, total_steps=120)
    options = {"max_steps": 120, "step_seconds": 0.02}
    first = run.start_learner(0, **options)
    run.wait_for_rounds(4, lambda line: True, "merges")
    first.signal(signal.SIGTERM)
    assert first.wait() == 0, first.tail()
    assert "its checkpoint is saved in" in first.tail()
    assert not (run.path / "learner-0.0.pt").exists()
    wait_until(lambda: [row["state"] for row in run.status().get("learners", [])] == ["absent"], "a current status")
    trained = run.status()["learners"][0]["tokens_trained"]

    for process in (run.start_learner(0, **options), run.syncer):
        assert process.wait() == 0, process.tail()
    result = torch.load(run.path / "learner-0.0.pt")
    saved = latest_run(RunDirectory(run.directory, create=False)).tensors()
    assert all(torch.equal(result["values"][name], saved[name]) for name in saved)
    assert 0 < result["updates"] < 120
    (account,) = run.status()["learners"]
    assert account["tokens_trained"] == trained + result["tokens"]
    assert account["tokens_merged"] == pytest.approx(account["tokens_trained"], abs=1)


def flat(values: dict[str, torch.Tensor]) -> torch.Tensor:
    return torch.cat([values[name].flatten().double() for name in sorted(values)])


@pytest.mark.parametrize("kind", ["fsdp2", "zero2"])
@pytest.mark.parametrize("api", ["explicit", "attached"])
def test_two_rank_learner_matches_plain_loop(start_run: Any, tmp_path: Path, kind: str, api: str) -> None:
    """This test covers Accelerate loops only. See test_ranks.py for Trainer, DDP and ZeRO-3."""
    if kind == "zero2":
        pytest.importorskip("deepspeed", reason="DeepSpeed is not installed: pip install -e '.[dev-long]'")
    options = {"launcher": TWO_RANKS, "max_steps": STEPS, "kind": kind, "api": api}
    plain = start_script(tmp_path, "plain", {}, script=SCRIPT, **options)
    run = start_run(script=SCRIPT, num_fragments=4, sync_every=4, outer_lr=1.0, outer_momentum=0.0, wire_format="fp32")
    for process in (plain, run.start_learner(0, **options), run.syncer):
        assert process.wait() == 0, process.tail()

    ours = [torch.load(run.path / f"learner-0.{rank}.pt") for rank in (0, 1)]
    theirs = torch.load(tmp_path / "plain.0.pt")
    saved = latest_run(RunDirectory(run.directory, create=False)).tensors()
    for result in ours:
        assert all(torch.equal(result["values"][name], saved[name]) for name in saved)
        assert result["updates"] == STEPS
        assert result["rates"] == theirs["rates"]
    assert all(torch.equal(ours[0]["state"][name], saved[name]) for name in saved), "accelerator.get_state_dict"
    movement = flat(theirs["values"]) - flat(theirs["start"])
    assert float((flat(ours[0]["values"]) - flat(theirs["values"])).norm()) <= 1e-4 * float(movement.norm())
    (account,) = run.status()["learners"]
    assert account["steps"] == STEPS
    assert account["tokens_trained"] == sum(result["tokens"] for result in ours)
    assert account["tokens_merged"] == pytest.approx(account["tokens_trained"], abs=1)


@pytest.mark.parametrize("kind", ["plain", "fsdp2", "zero2"])
def test_empty_steps_of_two_ranks_do_not_change_the_training(start_run: Any, tmp_path: Path, kind: str) -> None:
    if kind == "zero2":
        pytest.importorskip("deepspeed", reason="DeepSpeed is not installed: pip install -e '.[dev-long]'")
    options = {"launcher": TWO_RANKS, "max_steps": STEPS, "kind": kind, "api": "lagging"}
    plain = start_script(tmp_path, "plain", {}, script=SCRIPT, **options)
    run = start_run(script=SCRIPT, num_fragments=4, sync_every=4, outer_lr=1.0, outer_momentum=0.0, wire_format="fp32")
    for process in (plain, run.start_learner(0, **options), run.syncer):
        assert process.wait() == 0, process.tail()

    ours, theirs = torch.load(run.path / "learner-0.0.pt"), torch.load(tmp_path / "plain.0.pt")
    assert ours["updates"] > theirs["updates"] == STEPS
    movement = flat(theirs["values"]) - flat(theirs["start"])
    assert float((flat(ours["values"]) - flat(theirs["values"])).norm()) <= 1e-4 * float(movement.norm())
    (account,) = run.status()["learners"]
    assert (account["steps"], account["tokens_trained"]) == (STEPS, 2 * theirs["tokens"])
