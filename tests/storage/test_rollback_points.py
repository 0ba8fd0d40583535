"""Tests for the checkpoints that the syncer saves every `save_every` steps."""

import pytest
from made_up_run import MadeUpRun

from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.storage.saved_run import archive_newer_checkpoints, latest_run, run_at_step

pytestmark = pytest.mark.fast


def test_save_every_checkpoints_are_kept_longer_than_regular_ones(tmp_path):
    run = MadeUpRun(tmp_path, save_every=3, keep_checkpoints=2)
    run.save()
    for step in range(1, 12):
        run.merge(1)
        assert run.saver.is_due(now=0.0) == (step % 3 == 0)
        run.save()
    run.tape.close()
    assert list(checkpoints_by_step(run.directory.checkpoints)) == [10, 11]
    assert list(checkpoints_by_step(run.directory.joint)) == [6, 9]
    assert run_at_step(run.directory, 6).facts.outer_step == 6
    archive_newer_checkpoints(run.directory, 6)
    assert latest_run(run.directory).facts.outer_step == 6
    assert list(checkpoints_by_step(run.directory.joint)) == [6]
