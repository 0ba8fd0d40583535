"""Tests with real processes that a learner stands by while the run counts on another's steps, and can take over."""

from pathlib import Path

import pytest
from support.children import wait_until

from hf_diloco.cli.commands.evict import evict

pytestmark = pytest.mark.distributed

SCRIPT = Path(__file__).with_name("train_gated.py")
# A learner would not report each step if they were much shorter.
STEP_SECONDS = 0.1
TOKENS_PER_STEP = 2
NUM_STEPS = 6
NUM_LOST_STEPS = 2


def wait_for_row(run, learner_id, condition, what):
    def has_row():
        rows = run.status().get("learners", [])
        return run.alive() and any(row["learner_id"] == learner_id and condition(row) for row in rows)

    wait_until(has_row, what)


def train(run, learner_id, steps):
    """Let a learner take each step only after the syncer has answered the one before."""
    for step in steps:
        (run.path / "gate").write_bytes(bytes(step))
        wait_for_row(run, learner_id, lambda row, step=step: row["steps"] == step, f"step {step}")


def test_learner_stands_by_for_a_disconnected_one_and_repeats_its_steps_when_that_is_evicted(start_run):
    # No merge falls due and no timeout expires, so only the test moves the run on.
    total_tokens = NUM_STEPS * TOKENS_PER_STEP
    run = start_run(script=SCRIPT, total_tokens=total_tokens, num_fragments=1, sync_every=100, link_timeout_seconds=900)
    (run.path / "gate").touch()
    lost = run.start_learner(0, step_seconds=STEP_SECONDS)
    train(run, 0, [NUM_LOST_STEPS])
    lost.kill()
    wait_for_row(run, 0, lambda row: row["state"] == "absent", "the loss of the connection")

    (run.path / "gate").write_bytes(b"")
    survivor = run.start_learner(1, step_seconds=STEP_SECONDS)
    num_own_steps = NUM_STEPS - NUM_LOST_STEPS
    train(run, 1, range(1, num_own_steps + 1))
    wait_for_row(run, 1, lambda row: "standing by" in row["note"], "the learner to stand by")
    wait_for_row(run, 1, lambda row: row["tokens_merged"] == num_own_steps * TOKENS_PER_STEP, "its delivery")
    assert run.status()["state"] == "training"

    evict(run.directory, 0)
    train(run, 1, range(num_own_steps + 1, NUM_STEPS + 1))
    assert survivor.wait() == 0, survivor.tail()
    assert run.syncer.wait() == 0, run.syncer.tail()
    accounts = run.accounts()
    assert (accounts[0]["tokens_merged"], accounts[0]["tokens_lost"]) == (0, NUM_LOST_STEPS * TOKENS_PER_STEP)
    assert (accounts[1]["tokens_merged"], accounts[1]["tokens_lost"]) == (total_tokens, 0)
