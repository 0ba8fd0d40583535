"""Tests that the best models of earlier releases survive an upgrade. The scripts in `releases/` made them."""

import hashlib
import json
import shutil

import pytest
from support.stored_runs import FIXTURES, unpack
from test_best_checkpoint import (
    as_only_reader,
    assert_equal,
    exported_by,
    scoring_download,
    selecting,
    summary,
    weights_in,
)

from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.syncer.status.completeness import is_incomplete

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


def test_uploaded_best_model_is_the_result_of_an_extension(run, tmp_path):
    stored = unpack("a60f3a6", "uploaded-best/run", tmp_path / "run")
    best = weights_in(shutil.move(stored / "model", tmp_path / "best"))
    run = run(may_extend=True)
    run.train(trainer := as_only_reader(scoring_download(selecting(run, [0.6], max_steps=6), 0.9)))
    status = run.directory.load_status()
    assert (status.recipe_step, is_incomplete(status)) == (6, False)
    assert_equal(weights_in(run.directory.model), best)
    assert_equal(dict(trainer.model.state_dict()), best)
