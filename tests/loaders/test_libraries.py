"""Tests that two learners train on different examples with the loaders of other libraries."""

import contextlib
import json
from collections import Counter
from pathlib import Path

import psutil
import pytest
from distributed.processes import TWO_RANKS, Run
from support.children import running_children, wait_until
from train_with_library import LIBRARIES, NUM_EXAMPLES

pytestmark = [pytest.mark.distributed, pytest.mark.long]

SCRIPT = Path(__file__).with_name("train_with_library.py")


def kill_descendants(but):
    """Kill the ranks and DataLoader workers of a failed run, which may wait in a library's barrier forever."""
    for process, command in running_children().items():
        # A resource tracker ends after the processes that it serves, and first removes their shared memory.
        if process not in but and "resource_tracker" not in command:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


@pytest.fixture
def train(tmp_path):
    """Return a function that trains two learners, and returns how often each example was trained and the status."""
    if not LIBRARIES.exists():
        pytest.skip("`make loader-libraries` installs the libraries")
    earlier = running_children()
    run = Run(tmp_path, script=SCRIPT, expected_learners=2, min_quorum=2, num_fragments=1, sync_every=4)

    def train(num_ranks, **options):
        learners = [run.start_learner(who, launcher=TWO_RANKS if num_ranks == 2 else (), **options) for who in range(2)]
        processes = (*learners, run.syncer)
        try:
            wait_until(lambda: run.alive() and not any(one.running() for one in processes), "the run's end")
            assert run.alive()
        except BaseException:
            kill_descendants(but=earlier)
            raise
        ranks = [json.loads(path.read_text()) for path in tmp_path.glob("examples-*.json")]
        assert len(ranks) == 2 * num_ranks
        counts, status = Counter(number for rank in ranks for number in rank), run.status()
        assert (status["overlap"]["num_sampled"], status["overlap"]["unexplained"]) == (counts.total(), 0)
        return counts, status

    yield train
    run.end()


@pytest.mark.parametrize(
    ("library", "num_ranks", "num_workers"),
    [("mosaic", 1, 0), ("mosaic", 2, 1), ("litdata", 2, 0), ("torchdata_table", 1, 0)],
)
def test_unedited_loader_covers_two_epochs(train, library, num_ranks, num_workers):
    counts, status = train(num_ranks, library=library, num_workers=num_workers, max_steps=-1)
    (coverage,) = status["coverage"]
    assert (coverage["learner_ids"], coverage["is_known"]) == ([0, 1], True)
    assert counts >= Counter(2 * list(range(NUM_EXAMPLES)))
    # A lease that is late on a busy machine causes repeats, which the ledger counts in examples or in batches.
    unit = NUM_EXAMPLES // coverage["num_examples"]
    assert counts.total() == 2 * NUM_EXAMPLES + unit * coverage["num_repeated"]


def test_stateful_loader_of_a_stream_split_by_rank_is_shared(train):
    counts, status = train(2, library="torchdata", num_workers=0, max_steps=6)
    (coverage,) = status["coverage"]
    assert (coverage["learner_ids"], coverage["num_trained"]) == ([0, 1], len(counts))
    assert counts.total() == len(counts) + coverage["num_repeated"]


def test_webdataset_is_partitioned_by_shard_dataset(train):
    counts, _ = train(2, library="webdataset", num_workers=1, max_steps=14)
    assert set(counts.values()) == {1}
