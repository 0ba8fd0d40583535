"""Multi-process tests of training on data with a bad example or a corrupt file."""

import json
import sys
from collections import Counter
from pathlib import Path

import pytest
from processes import SYNCER, TWO_RANKS
from support.children import Process
from train_poisoned import BAD, BATCH, SIZE

pytestmark = [pytest.mark.distributed, pytest.mark.long]

SCRIPT = Path(__file__).parents[1] / "train_poisoned.py"
SETTINGS = {"script": SCRIPT, "num_fragments": 2, "sync_every": 4, "link_timeout_seconds": 120}
SMALL_CORPUS = {"max_skipped_fraction": 0.05}


def reads(run):
    return Counter(int(number) for path in run.path.glob("*.read") for number in path.read_text().split())


def quarantined(run):
    return [json.loads(line) for line in (run.directory / "quarantine.jsonl").read_text().splitlines()]


@pytest.mark.parametrize(
    ("failure", "launcher", "num_failures", "error"),
    [
        pytest.param("load", (), 1, "ValueError: cannot decode", id="load"),
        pytest.param("load", TWO_RANKS, 2, "ValueError: cannot decode", id="load-two-ranks"),
        pytest.param("crash", TWO_RANKS, 3, "", id="crash-two-ranks"),
        pytest.param("memory", (), 3, "OutOfMemoryError", id="memory"),
        pytest.param("nan", (), 0, "NaN", id="nan"),
    ],
)
def test_bad_example_costs_at_most_three_failures_and_one_batch(start_run, failure, launcher, num_failures, error):
    run = start_run(**SETTINGS)
    num_epochs = 2 if failure == "load" and launcher else 1
    for _ in range(num_failures + 1):
        learner = run.start_learner(0, launcher=launcher, failure=failure, num_epochs=num_epochs)
        if learner.wait() == 0:
            break
    assert learner.wait() == 0, learner.tail()
    assert run.syncer.wait() == 0, run.syncer.tail()
    (item,) = quarantined(run)
    skipped = {int(name.split()[1]) for name in item["examples"]}
    assert BAD in skipped
    assert error in item["error"]
    assert reads(run).keys() | skipped == set(range(SIZE))
    (coverage,) = run.status()["coverage"]
    # The second epoch may reach the good examples of the batch before its last attempt has failed.
    num_early = sum(reads(run)[number] for number in skipped) if num_epochs > 1 else 0
    num_skipped = num_epochs * len(skipped) - num_early
    assert num_epochs * SIZE - coverage["num_trained"] == coverage["num_skipped"] == num_skipped
    assert len(skipped) <= BATCH


def test_two_ranks_resume_their_shards_and_skip_a_corrupt_file(start_run, tmp_path):
    (files := tmp_path / "files").mkdir()
    for file in range(20):
        lines = [json.dumps({"input_ids": [30 * file + row]}) + "\n" for row in range(30)]
        (files / f"{file}.jsonl").write_text("".join(lines) if file != 7 else '{"input_ids": [1\0')
    run = start_run(**SETTINGS, **SMALL_CORPUS)
    assert run.start_learner(0, launcher=TWO_RANKS, files=files, die_at=12).wait() != 0
    learner = run.start_learner(0, launcher=TWO_RANKS, files=files)
    assert learner.wait() == 0, learner.tail()
    assert run.syncer.wait() == 0, run.syncer.tail()
    assert reads(run).keys() == set(range(600)) - set(range(210, 240))
    (coverage,) = run.status()["coverage"]
    assert (coverage["num_examples"], coverage["num_skipped_files"]) == (570, 1)
    assert 0 <= reads(run).total() - coverage["num_trained"] <= 12 * BATCH
    assert [Path(item["file"]).name for item in quarantined(run)] == ["7.jsonl"]


def test_stream_of_shards_replays_exactly(start_run, tmp_path):
    (files := tmp_path / "files").mkdir()
    for file in range(12):
        lines = [json.dumps({"input_ids": [100 * file + row]}) + "\n" for row in range(100)]
        (files / f"{file}.jsonl").write_text("".join(lines))
    run = start_run(**SETTINGS)
    for process in (run.start_learner(0, files=files), run.syncer):
        assert process.wait() == 0, process.tail()
    script = [SCRIPT, "--output_dir", run.path / "again", "--result", run.path / "again.json", "--files", files]
    command = [sys.executable, *SYNCER, "replay", "--run-dir", run.path / "replay", run.directory, "--", *script]
    replay = Process(list(map(str, command)), run.path / "replay.log", forks=True)
    assert replay.wait() == 0, replay.tail()
    original, again = (path / "model" / "model.safetensors" for path in (run.directory, run.path / "replay"))
    assert original.read_bytes() == again.read_bytes()
