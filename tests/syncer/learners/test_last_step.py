"""Tests for the last step of a run whose length is given in tokens."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from hf_diloco import SyncerConfig
from hf_diloco.protocol.length import DataRead, Tokens
from hf_diloco.protocol.recipe_batch import RecipeBatch
from hf_diloco.protocol.syncer.rounds import Rounds
from hf_diloco.syncer.learners.progress import SharedProgress

pytestmark = pytest.mark.fast


@pytest.mark.parametrize(("checkpoint_step", "last_step"), [(0, 30), (30, 30), (31, 31)])
def test_run_does_not_end_before_its_latest_checkpoint(checkpoint_step, last_step):
    config = SyncerConfig(total_tokens=104)
    run_spec = SimpleNamespace(config=config, length=Tokens(104), last_step=40, recipe=RecipeBatch(4))
    run_spec.hello = SimpleNamespace(recipe_position=None)
    rounds = Rounds(run_spec.config, incarnation=1, now=0.0)
    rounds.outer_step = 31
    ledger = SimpleNamespace(accounts={}, tokens_merged=104, examples_merged=0)
    data = SimpleNamespace(read=lambda *_: DataRead())
    SharedProgress(run_spec, rounds, ledger, data, None, Mock()).end(checkpoint_step)
    assert run_spec.estimated_steps == last_step
