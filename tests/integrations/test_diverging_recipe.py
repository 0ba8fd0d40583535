"""A recipe that diverges stops its run, which can then continue at a lower rate."""

import pytest
from support.children import DEADLINE_SECONDS

from hf_diloco.errors import RunDivergedError
from hf_diloco.storage.resume_command import RunCommands
from hf_diloco.storage.saved_run import run_at_step
from hf_diloco.syncer.status.incidents import incident_lines

pytestmark = pytest.mark.fast

RECIPE = {"max_steps": 12, "optim": "sgd", "max_grad_norm": 0, "learning_rate": 1e30, "lr_scheduler_type": "constant"}


def test_run_stops_with_a_remedy_that_works(run):
    first = run()
    first.thread.start()
    with pytest.raises(RunDivergedError, match=r"training diverges.*--lr-scale"):
        first.trainer(0, **RECIPE).train()
    first.thread.join(DEADLINE_SECONDS)
    status = first.directory.load_status()
    step = status.divergence.sound_step  # It counts the recipe's steps, including any that the learner still held.
    sound = run_at_step(first.directory, step)
    assert (status.state, sound.facts.num_merges) == ("stopped", 0)
    assert max(tensor.abs().max() for tensor in sound.tensors().values()) <= 1
    *_, remedy = incident_lines(status, RunCommands(first.directory.path, status.address))
    assert "--lr-scale" in remedy
    assert f"--rollback-to {step}" in remedy

    second = run(go_back_to=step, lr_scale=1e-32)
    second.train(second.trainer(0, **RECIPE))
    status = second.directory.load_status()
    assert (status.state, status.recipe_step, status.divergence) == ("finished", 12, None)
