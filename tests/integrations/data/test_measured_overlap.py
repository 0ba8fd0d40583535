"""Tests that overlap between Trainers reaches the user, and that the remedy removes it."""

import itertools
import random
import threading
from types import SimpleNamespace

import datasets
import pytest
from support.children import DEADLINE_SECONDS, wait_until
from test_distributed_data import connection, learner, reads, table
from torch.utils.data import IterableDataset
from trainers import adapter
from transformers import TrainerCallback

from hf_diloco import shard_dataset
from hf_diloco.errors import LearnerRefusedError
from hf_diloco.launcher.outcome import RunResult, caveats
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.storage.status_file import as_status
from hf_diloco.syncer.monitoring.formatting import overlap_line
from hf_diloco.syncer.status.completeness import is_incomplete

pytestmark = pytest.mark.fast

FINISHED = RunResult(finished=True, failed_learners={}, model_dir=None, resumable=False)


def train(run, parts, batch_size):
    """Train for two epochs, and return the final status and the number of steps of each learner."""
    trainers = [learner(run, who, part, per_device_train_batch_size=batch_size) for who, part in enumerate(parts)]
    run.train(*trainers)
    return as_status(run.syncer.status()), [len(trainer.recorder.batches) for trainer in trainers]


@pytest.mark.filterwarnings("ignore:The data of learners")
def test_planted_overlap_reaches_the_terminal_status_and_summary(run, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_DISTRIBUTE_DATA", "0")
    run = run(expected_learners=2, min_quorum=2)
    data = datasets.Dataset.from_dict({"input_ids": [divmod(number, 256) for number in range(1152)]})
    status, steps = train(run, [data.take(640), data.skip(512)], batch_size=640)
    in_common_epochs = 2 * min(steps) / sum(steps)  # 1, unless the run ended before a learner's second epoch
    assert status.overlap.shared == pytest.approx(0.2 * in_common_epochs)
    assert status.overlap.unexplained == pytest.approx(0.1 * in_common_epochs)
    assert "The data of learners 0, 1 overlaps" in run.lines("warning")[0]["text"]
    assert "because learners overlap" in overlap_line(status)
    assert status.overlap.warning() in caveats(FINISHED, status, [])
    assert latest_run(run.directory).facts.trained_sample.num_entries == status.overlap.num_sampled


@pytest.mark.filterwarnings("ignore:The data of learners")
@pytest.mark.parametrize("remedy", [None, "seed", "shard_dataset"])
def test_remedies_remove_the_overlap_of_an_unseeded_shuffle(run, remedy, no_spare_data, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_OWN_DATA", str(remedy is None))
    run = run(expected_learners=2, min_quorum=2)
    parts = [table(256).shuffle(seed=0 if remedy else who) for who in range(2)]
    if remedy == "shard_dataset":
        parts = [shard_dataset(parts[who], num_shards=2, plugin=connection(run, who)["plugin"]) for who in range(2)]
    overlap = train(run, parts, batch_size=128)[0].overlap
    assert (overlap.num_sampled, overlap.unexplained) == ((512, 0) if remedy else (1024, 0.5))
    assert bool(run.lines("warning")) == (remedy is None)


class Rows(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def shuffled(kind, seed):
    if kind == "iterable":
        return Rows(shuffled("list", seed))
    if kind == "list":
        return list(table(32).shuffle(seed=seed))
    return table(32).shuffle(seed=seed) if kind == "table" else table(32).to_iterable_dataset(8).shuffle(seed=seed)


@pytest.mark.parametrize(
    ("kind", "remedy"),
    [("table", "seed"), ("list", "seed"), ("stream", "seed"), ("iterable", "seed"), ("list", "declaration")],
)
def test_partition_of_another_order_is_refused(run, monkeypatch, kind, remedy):
    def partitioned(learner_id, data):
        part = shard_dataset(data, num_shards=2, plugin=connection(run, learner_id)["plugin"])
        return learner(run, learner_id, part, max_steps=4)

    def join_later():
        wait_until(lambda: run.directory.tape.exists() and run.lines("data_join"), "the first learner")
        with pytest.raises(LearnerRefusedError, match=r"overlap.*seed every split.*HF_DILOCO_SAME_DATA=1"):
            partitioned(1, shuffled(kind, seed=1)).train()
        assert {line["learner_id"] for line in (*run.lines("join"), *run.lines("data_join"))} == {0}
        data = shuffled(kind, seed=0)
        if remedy == "declaration":
            data = [row | {"path": "/another/mount"} for row in data]
            monkeypatch.setenv("HF_DILOCO_SAME_DATA", "1")
        trainers.append(partitioned(1, data))
        trainers[1].train()

    run = run(expected_learners=2, min_quorum=2, start_timeout_seconds=DEADLINE_SECONDS)
    trainers = [partitioned(0, shuffled(kind, seed=0))]
    run.train(trainers[0], SimpleNamespace(train=join_later))
    first, second = map(reads, trainers)
    assert min(len(first), len(second)) > 0
    assert first.keys().isdisjoint(second)


class GloballyShuffled(Rows):
    def __iter__(self):
        return iter(random.sample(self.rows, len(self.rows)))


def test_partitions_of_a_stream_that_shuffles_globally_are_read_with_one_seed(run):
    examples = []
    for learner_id in range(2):
        stage = run(may_extend=True, start_timeout_seconds=0, finish_wait_seconds=0, link_timeout_seconds=0.1)
        plugin = connection(stage, learner_id)["plugin"]
        part = shard_dataset(GloballyShuffled(list(table(64))), num_shards=2, plugin=plugin)
        stage.train(trainer := learner(stage, learner_id, part, max_steps=4 * (learner_id + 1), seed=learner_id))
        examples.append(reads(trainer))
    assert [len(seen) for seen in examples] == [16, 16]
    assert examples[0].keys().isdisjoint(examples[1])


class AtStep(TrainerCallback):
    """Calls a function after a number of this process's steps."""

    def __init__(self, step, action):
        self.num_left, self.action = step, action

    def on_optimizer_step(self, *_, **__):
        if not self.num_left:
            self.action()
        self.num_left -= 1


@pytest.mark.filterwarnings("ignore:The data of learners")
def test_learner_is_stopped_if_its_partition_of_a_one_shot_stream_overlaps(run, monkeypatch):
    def partitioned(learner_id, callback, **arguments):
        # Both learners find the same examples at the positions of their own partitions.
        rows = ({"input_ids": divmod(position // 2, 256)} for position in itertools.count())
        part = shard_dataset(Rows(rows), num_shards=2, plugin=connection(run, learner_id)["plugin"])
        trainer = learner(run, learner_id, part, max_steps=80, per_device_train_batch_size=32, **arguments)
        trainer.add_callback(callback)
        return trainer

    def wait_for_refusal():
        wait_until(lambda: adapter(stopped).member.learner._state.fatal, "the refusal")

    def join_later():
        wait_until(
            lambda: hasattr(run.syncer, "_run") and run.syncer._run.overlap.latest, "the first learner's examples"
        )
        with pytest.raises(LearnerRefusedError, match=r"same examples as learners \[0\].*HF_DILOCO_SAME_DATA=1"):
            stopped.train()
        adapter(stopped).close()
        monkeypatch.setenv("HF_DILOCO_SAME_DATA", "1")
        declared.train()

    run, may_finish = run(), threading.Event()
    first = partitioned(0, AtStep(9, lambda: may_finish.wait(DEADLINE_SECONDS)))
    stopped = partitioned(1, AtStep(9, wait_for_refusal))
    # How many unmerged steps the stopped process has saved depends on timing, and would decide about a warning.
    declared = partitioned(1, AtStep(17, may_finish.set), output_dir=str(run.path / "declared"))
    run.train(first, SimpleNamespace(train=join_later))
    assert may_finish.is_set()
    assert run.syncer.status()["state"] == "finished"


class ShuffleInPlace(TrainerCallback):
    def __init__(self, rows, seed):
        self.rows, self.seed = rows, seed

    def on_epoch_begin(self, *_, **__):
        random.Random(self.seed).shuffle(self.rows)


@pytest.mark.filterwarnings("ignore:The data of learners")
@pytest.mark.parametrize("remedy", [None, "seed", "declaration"])
def test_run_is_incomplete_if_a_shuffle_in_the_first_epoch_repeats_a_learner_that_has_ended(run, monkeypatch, remedy):
    monkeypatch.setenv("HF_DILOCO_SAME_DATA", str(int(remedy == "declaration")))
    for learner_id in range(2):
        stage = run(may_extend=True, start_timeout_seconds=0, finish_wait_seconds=0, link_timeout_seconds=0.1)
        rows = [{"input_ids": divmod(number, 256)} for number in range(1024)]
        trainer = learner(stage, learner_id, rows, max_steps=4 * (learner_id + 1), per_device_train_batch_size=128)
        trainer.add_callback(ShuffleInPlace(rows, seed=0 if remedy == "seed" else learner_id))
        stage.train(trainer)
    status = as_status(stage.syncer.status())
    assert (status.state, status.overlap.num_sampled) == ("finished", 1024)
    assert bool(status.overlap.unexplained) == (remedy != "seed")
    assert is_incomplete(status) == (remedy is None)
