"""Tests for learners with context or sequence parallelism."""

from pathlib import Path

import pytest
import torch
import train_split_sequences
from processes import TWO_RANKS, Run
from safetensors.torch import load_file
from train_split_sequences import LENGTH, NUM_EXAMPLES, make_model

pytestmark = [pytest.mark.distributed, pytest.mark.long]


@pytest.mark.parametrize(("kind", "num_ranks"), [("context", 4), ("sequence", 4), ("context-loop", 2)])
@pytest.mark.extended
def test_group_reads_the_same_examples_and_counts_them_once(tmp_path, request, kind, num_ranks):
    run = Run(tmp_path, script=Path(train_split_sequences.__file__), num_fragments=2, sync_every=2)
    request.addfinalizer(run.end)
    learner = run.start_learner(0, launcher=(*TWO_RANKS[:-1], num_ranks), kind=kind)
    for process in (learner, run.syncer):
        assert process.wait() == 0, process.tail()

    by_rank = [(tmp_path / f"learner-0.rank-{rank}").read_text().split() for rank in range(num_ranks)]
    assert by_rank[::2] == by_rank[1::2]
    assert sorted(int(number) for own in by_rank[::2] for number in own) == list(range(NUM_EXAMPLES))
    assert run.accounts()[0]["tokens_merged"] == NUM_EXAMPLES * LENGTH
    exported = load_file(run.directory / "model" / "model.safetensors")
    assert not torch.equal(exported["lm_head.weight"], make_model().lm_head.weight)
    for rank in range(num_ranks):
        torch.testing.assert_close(torch.load(tmp_path / f"learner-0.{rank}.pt"), exported, rtol=0, atol=0)
