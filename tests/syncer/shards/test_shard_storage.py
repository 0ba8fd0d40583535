"""Tests for the checkpoints of a syncer shard."""

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.protocol import shard_messages as sm
from hf_diloco.protocol.step_scale import StepScale
from hf_diloco.storage.checkpoint import checkpoints_by_step
from hf_diloco.storage.global_model.state import GlobalState
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.run_spec import layout_of
from hf_diloco.syncer.shards.storage import ShardStorage

pytestmark = pytest.mark.fast


def test_pruning_keeps_checkpoint_saved_after_rollback(tmp_path):
    config, directory = SyncerConfig(num_fragments=2, keep_checkpoints=1), RunDirectory(tmp_path)
    state = GlobalState(layout_of(config, {"a": (4, 4), "b": (4, 4)}), config, owned=[1])
    storage = ShardStorage(directory, 1)
    directory.journal.mkdir()
    for step in (7, 6):
        (directory.journal / f"step-{step:08d}").touch()
        storage.save(sm.Save(step, 0, False, StepScale()), state, config, directory.checkpoints / "step-00000000")
    assert list(checkpoints_by_step(directory.checkpoints)) == [6]
    assert 6 in checkpoints_by_step(directory.journal)
