"""Tests that the best models of earlier releases survive an upgrade. See `releases/two_stages.py`."""

import hashlib
import json

import pytest
from support.stored_runs import FIXTURES, unpack
from test_best_checkpoint import exported_by, selecting, summary

from hf_diloco.storage.checkpoint import checkpoints_by_step

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("release", ["28f61b4", "e31f70a"])
@pytest.mark.parametrize("go_back_to", [None, 14])
def test_best_models_of_two_stages_export_the_same_bits_after_a_resume(run, tmp_path, release, go_back_to):
    unpack(release, "best-models/run", tmp_path / "run")
    run = run(go_back_to=go_back_to, eval_every=4, keep_checkpoints=1, rollback_window_seconds=0)
    trainer = selecting(run, [], max_steps=40, eval_steps=10, save_steps=10)
    trainer.eval_dataset = [trainer.eval_dataset[0]] * len(trainer.eval_dataset)
    run.train(trainer)
    status = run.directory.load_status()
    assert status.state == "finished"
    assert min(checkpoints_by_step(run.directory.checkpoints)) > 28, "the stored checkpoint was pruned"
    exports = exported_by(summary(run))  # These copies are only near the evaluated weights, so neither is the result.
    found = {
        str(score.value): hashlib.sha256((exported / "model.safetensors").read_bytes()).hexdigest()
        for score, exported in zip(status.script_results.selected, exports, strict=True)
    }
    assert found == json.loads((FIXTURES / release / "best-models" / "exports.json").read_text())
    assert len({one.stage for one in status.lowest_losses if one.kept}) == 2
