"""Tests that the ranks of a learner load the same state while another learner saves to their directory."""

import json

import pytest

from hf_diloco.errors import DiLoCoError
from hf_diloco.integrations.loop import checkpoints
from hf_diloco.integrations.loop.state_directories import STATE_FILE, create_state
from hf_diloco.integrations.shared.overrides import Hooks

pytestmark = pytest.mark.fast


@pytest.fixture
def load_as_second_rank(tmp_path, monkeypatch):
    """Load `step_6`, which learner 1 has completed only after rank 0 has looked at a checkpoint and chosen `step_3`."""
    hooks = Hooks()
    loader = checkpoints.LoopCheckpoints(0, hooks)
    (create_state(tmp_path / "step_6", 1) / STATE_FILE).write_text(json.dumps({"num_updates": 6, "global_step": 6}))

    def load(asked_by_rank_0):
        first = (
            tmp_path / asked_by_rank_0,
            tmp_path / "step_3" / "learner-0-state",
            {"num_updates": 6, "global_step": 3},
        )
        monkeypatch.setattr(checkpoints, "gather_object", lambda own: [first, *own])
        loaded = []
        return loader.load(None, loaded.append, tmp_path / "step_6"), loaded

    with hooks:
        yield load


def test_ranks_load_the_state_that_rank_0_found(load_as_second_rank, tmp_path):
    state, loaded = load_as_second_rank("step_6")
    assert (state["global_step"], loaded) == (3, [str(tmp_path / "step_3" / "learner-0-state")])


def test_ranks_that_name_different_checkpoints_fail(load_as_second_rank):
    with pytest.raises(DiLoCoError, match=r"load different checkpoints \(.*step_3, .*step_6\)"):
        load_as_second_rank("step_3")
