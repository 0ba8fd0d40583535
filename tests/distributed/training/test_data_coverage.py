"""Multi-process tests of data distribution, verified against the batches that the models received."""

import signal
import sys
from collections import Counter
from pathlib import Path

import pytest
from processes import SYNCER, TWO_RANKS
from support.children import Process

pytestmark = [pytest.mark.distributed, pytest.mark.long]

SCRIPT = Path(__file__).parents[1] / "train_counted.py"
SIZE = 240
BATCH = 4
SETTINGS = {"script": SCRIPT, "expected_learners": 2, "num_fragments": 2, "sync_every": 4, "link_timeout_seconds": 5}


def finish(run, *learners):
    """Check that both epochs are complete, and return the actual and reported number of duplicate examples."""
    for process in (*learners, run.syncer):
        assert process.wait() == 0, process.tail()
    reads = Counter(number for path in run.path.glob("*.read") for number in path.read_text().split())
    (coverage,) = run.status()["coverage"]
    assert (len(reads), min(reads.values())) == (SIZE, 2)
    assert (coverage["num_trained"], coverage["num_unread"]) == (2 * SIZE, 0)
    return reads.total() - 2 * SIZE, coverage["num_repeated"]


@pytest.mark.parametrize("kind", ["table", "stream"])
def test_heterogeneous_learners_read_each_example_once_per_epoch(start_run, kind):
    run = start_run(**SETTINGS | {"sync_every": 16, "link_timeout_seconds": 60})  # no step is discarded
    first = run.start_learner(0, launcher=TWO_RANKS, kind=kind, accumulation=7, step_seconds=0.02)
    second = run.start_learner(1, kind=kind, num_workers=2, accumulation=2, step_seconds=0.02)
    assert finish(run, first, second) == (0, 0)


def test_lost_data_is_reassigned_and_replay_is_exact(start_run):
    run = start_run(**SETTINGS)
    survivor = run.start_learner(0, step_seconds=0.04)
    assert run.start_learner(1, step_seconds=0.04, die_at=10).wait() == -signal.SIGKILL
    repeated, reported = finish(run, survivor)
    assert reported <= repeated <= 10 * BATCH
    assert_replay_is_exact(run)


def test_ranks_and_workers_read_their_own_shards(start_run):
    run = start_run(**SETTINGS | {"expected_learners": 1, "link_timeout_seconds": 60})
    for process in (run.start_learner(0, launcher=TWO_RANKS, kind="shards", num_workers=2), run.syncer):
        assert process.wait() == 0, process.tail()
    ranks = [path.read_text().split() for path in run.path.glob("*.read")]
    assert len({number for read in ranks for number in read[: SIZE // 4]}) == SIZE // 2
    assert (len({*ranks[0], *ranks[1]}), len(ranks[0] + ranks[1])) == (SIZE, 2 * SIZE)
    (coverage,) = run.status()["coverage"]
    assert (coverage["num_trained"], coverage["num_repeated"], coverage["num_unread"]) == (2 * SIZE, 0, 0)


def test_shards_continue_after_a_kill_and_replay_is_exact(start_run):
    run = start_run(**SETTINGS | {"expected_learners": 1, "link_timeout_seconds": 60})
    assert run.start_learner(0, kind="shards", step_seconds=0.02, die_at=22).wait() == -signal.SIGKILL
    for process in (run.start_learner(0, kind="shards"), run.syncer):
        assert process.wait() == 0, process.tail()
    assert len({number for path in run.path.glob("*.read") for number in path.read_text().split()}) == SIZE
    assert run.status()["coverage"][0]["num_unread"] == 0
    assert_replay_is_exact(run, "--kind", "shards")


def assert_replay_is_exact(run, *options):
    script = [SCRIPT, "--output_dir", run.path / "again", "--result", run.path / "again.json", *options]
    command = [sys.executable, *SYNCER, "replay", "--run-dir", run.path / "replay", run.directory, "--", *script]
    replay = Process(list(map(str, command)), run.path / "replay.log", forks=True)
    assert replay.wait() == 0, replay.tail()
    original, again = (path / "model" / "model.safetensors" for path in (run.directory, run.path / "replay"))
    assert original.read_bytes() == again.read_bytes()


def test_stream_resumes_with_fewer_learners(start_run):
    run = start_run(**SETTINGS)
    for learner in [run.start_learner(who, kind="stream", step_seconds=0.05, die_at=14) for who in range(2)]:
        assert learner.wait() == -signal.SIGKILL
    run.syncer.kill()
    merged = Counter()
    for line in run.rounds():
        merged.update({(one["learner_id"], line["fragment_index"]): one["steps"] for one in line["participants"]})
    num_unmerged = sum(14 - min(merged[who, 0], merged[who, 1]) for who in range(2))
    run.start_syncer("--listen", run.status()["address"])
    repeated, reported = finish(run, run.start_learner(0, kind="stream"))
    assert reported <= repeated == num_unmerged * BATCH
