"""Tests for datasets that keep state between reads, hold their own generator, or are split by rank."""

import asyncio
import itertools
import multiprocessing
import queue
import random
from functools import partial

import numpy as np
import pytest
import torch
from accelerate import PartialState
from accelerate.data_loader import DataLoaderDispatcher
from datasets.distributed import split_dataset_by_node
from test_custom_loaders import describe, read_stream, with_loader
from test_distributed_data import batches, learner, stream, table
from torch.utils.data import DataLoader, Dataset, IterableDataset

from hf_diloco import DiLoCoPlugin, shard_dataset
from hf_diloco.data.sources.samplers import NotDistributableError
from hf_diloco.errors import ConfigError
from hf_diloco.integrations.shared import distribution
from hf_diloco.integrations.trainer.data import TrainerData
from hf_diloco.learner.randomness import reseed_dataset

pytestmark = [pytest.mark.conformance, pytest.mark.fast]

SIZE = 80
GENERATORS = {
    "random": (random.Random, lambda generator: generator.randrange(256)),
    "numpy": (np.random.default_rng, lambda generator: int(generator.integers(256))),
    "legacy numpy": (np.random.RandomState, lambda generator: generator.randint(256)),
    "torch": (lambda seed: torch.Generator().manual_seed(seed), lambda one: int(torch.randint(256, (), generator=one))),
}


class Numbers(IterableDataset):
    def __iter__(self):
        return ({"input_ids": torch.tensor([number])} for number in self.numbers())


class Counter:
    def __init__(self):
        self.epoch = 4


class CountsEpochs(Numbers):
    def __init__(self):
        self.stages = [Counter()]

    def numbers(self):
        self.stages[0].epoch += 1
        return np.random.default_rng(self.stages[0].epoch).permutation(SIZE)


class ShufflesInPlace(Numbers):
    def __init__(self):
        self.generator, self.order = np.random.default_rng(0), np.arange(SIZE)

    def numbers(self):
        self.generator.shuffle(self.order)
        return self.order


class KeepsBuffer(Numbers):
    def __init__(self):
        self.buffer = [-3, -2, -1]

    def numbers(self):
        for number in range(SIZE):
            self.buffer.append(number)
            yield self.buffer.pop(0)


class Continues(Numbers):
    """Each pass continues where the last one stopped, with a cursor that the first pass creates."""

    def numbers(self):
        for _ in range(SIZE):
            self.cursor = getattr(self, "cursor", 0) + 1
            yield self.cursor


class RenewsIterator(Numbers):
    def __init__(self):
        self.rest = iter(())

    def numbers(self):
        self.rest = iter(range(SIZE))
        return self.rest


def prepared(dataset, **options):
    PartialState(cpu=True)
    return DataLoaderDispatcher(dataset, batch_size=1, **options)


def one_pass(dataset):
    return [example["input_ids"].tolist() for example in dataset]


@pytest.mark.parametrize("make_loader", [prepared, DataLoader])
@pytest.mark.parametrize("kind", [CountsEpochs, ShufflesInPlace, KeepsBuffer, Continues, RenewsIterator])
def test_stream_with_state_has_the_epochs_of_plain_training_in_any_order(kind, make_loader):
    plain, probed = kind(), kind()
    expected = [example for _ in range(5) for example in one_pass(plain)]
    describe(make_loader(probed))
    assert one_pass(probed) == expected[:SIZE], "probing left no trace"

    starts = [3 * SIZE + 40, 3 * SIZE, 4 * SIZE + 9, 3 * SIZE + 70, SIZE + 5, 7, 2 * SIZE - 1]
    spans = [(start, start + 2) for start in starts]
    read = read_stream(describe(make_loader(kind())), *spans, epoch_ends=tuple(range(SIZE, 5 * SIZE, SIZE)))
    assert read == [expected[position] for span in spans for position in range(*span)]


class Sized(ShufflesInPlace):
    def __len__(self):
        return SIZE


def test_trainer_starts_no_pass_of_its_own_over_an_unprepared_loader(run):
    run = run(wire_format="fp32")
    plain = with_loader(run, None, lambda _: DataLoader(Sized(), 20))
    plain.train()
    run.train(alone := with_loader(run, 0, lambda _: DataLoader(Sized(), 20)))
    assert batches(alone) == batches(plain)
    torch.testing.assert_close(alone.model.state_dict(), plain.model.state_dict(), atol=1e-5, rtol=0)  # with dropout


class Rotates(Dataset):
    """Maps indices to other examples in each epoch."""

    epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 24

    def __getitem__(self, index):
        return {"input_ids": torch.tensor([(index + 5 * self.epoch) % 24])}


def test_dataset_keeps_the_epoch_of_the_run_when_trainer_starts_its_next_one(run, monkeypatch):
    # Trainer's epoch ends within the run's, as after a resume with the step of another learner's share.
    steps, after_step = itertools.count(1), TrainerData.after_step
    monkeypatch.setattr(TrainerData, "after_step", lambda self: after_step(self) | (next(steps) == 2))
    run = run()
    trainer = with_loader(run, 0, lambda prepare: prepare(DataLoader(Rotates(), 4)), num_train_epochs=1)
    run.train(trainer)
    assert torch.cat(trainer.recorder.batches).flatten().tolist() == list(range(24))


def test_counted_epoch_is_reached_without_reading_the_earlier_ones():
    started = []
    describe(prepared(dataset := CountsEpochs())).passes.go_to(1000, started.append, pytest.fail)
    assert (started, dataset.stages[0].epoch) == ([1000], 1004)


@pytest.mark.parametrize("make_loader", [prepared, DataLoader])
@pytest.mark.parametrize("kind", ["iterator", "list of iterators", "queue", "other queue", "connection", "file"])
def test_stream_that_can_be_read_only_once_is_not_consumed(kind, make_loader, tmp_path):
    class Once(Numbers):
        def numbers(self):
            return read(self.held)

    waiting, other = queue.Queue(), asyncio.Queue()
    receiver, sender = multiprocessing.Pipe(duplex=False)
    for put, value in itertools.product((waiting.put, other.put_nowait, sender.send), (0, 1, 2, None)):
        put(value)
    sender.close()
    (tmp_path / "numbers").write_text("0\n1\n2\n")
    with (tmp_path / "numbers").open() as file, receiver:
        dataset = Once()
        dataset.held, read = {
            "iterator": (iter(range(3)), iter),
            "list of iterators": ([iter([0]), iter([1, 2])], itertools.chain.from_iterable),
            "queue": (waiting, lambda held: iter(held.get_nowait, None)),
            "other queue": (other, lambda held: iter(held.get_nowait, None)),
            "connection": (receiver, lambda held: iter(held.recv, None)),
            "file": (file, partial(map, int)),
        }[kind]
        with pytest.raises(NotDistributableError, match="reads from"):
            describe(make_loader(dataset))
        assert one_pass(dataset) == [[0], [1], [2]]


class Windows(Dataset):
    """Ignores the index, and draws each example from its own generator."""

    def __init__(self, kind="numpy"):
        make, self.draw = GENERATORS[kind]
        self.generator = make(7)
        self.split_generator = make(8)

    def __len__(self):
        return 32

    def __getitem__(self, index):
        return {"input_ids": torch.tensor([self.draw(self.generator) for _ in range(4)])}


class WindowStream(IterableDataset):
    def __init__(self):
        self.windows = Windows()

    def __iter__(self):
        return map(self.windows.__getitem__, itertools.count())


@pytest.mark.parametrize("kind", GENERATORS)
def test_own_generator_differs_by_learner_and_restart(kind):
    def first_draws(learner_id, global_step):
        dataset = Windows(kind)
        generators = describe(DataLoader(dataset)).generators
        assert generators == (dataset.generator,)
        reseed_dataset(generators, learner_id, global_step)
        return tuple(dataset[0]["input_ids"].tolist())

    assert first_draws(0, 0) == tuple(Windows(kind)[0]["input_ids"].tolist())
    assert len({first_draws(*key) for key in [(0, 0), (1, 0), (1, 0), (2, 0), (0, 5)]}) == 4


@pytest.mark.parametrize("kind", [Windows, WindowStream])
def test_learners_draw_different_windows(run, kind):
    run = run(expected_learners=2, min_quorum=2)
    trainers = [learner(run, who, kind(), max_steps=6) for who in range(2)]
    run.train(*trainers)
    first, second = ({tuple(row) for row in torch.cat(one.recorder.batches).tolist()} for one in trainers)
    assert first.isdisjoint(second)
    assert run.syncer.status()["overlap"]["num_sampled"] == len(first | second)


@pytest.mark.parametrize(("kind", "num_reseeded"), [(WindowStream, 1), (ShufflesInPlace, 0)])
def test_undistributed_stream_is_reseeded_only_if_it_draws_each_example(monkeypatch, kind, num_reseeded):
    monkeypatch.setattr(distribution, "_agree", lambda source, group: None)  # as if the ranks had different seeds
    plugin = DiLoCoPlugin(syncer="stateful-data:1", learner_id=1)
    assert (
        len(distribution.agree_on_source(lambda group: describe(prepared(kind())), plugin, None).generators)
        == num_reseeded
    )


@pytest.mark.parametrize("num_ranks", [1, 2])
def test_split_among_the_ranks_is_replaced_by_leases(num_ranks):
    whole = stream(96, 8)
    expected = describe(prepared(whole), num_ranks=num_ranks).spec
    assert expected.shards is not None
    for rank in range(num_ranks):
        own = split_dataset_by_node(whole, rank, num_ranks)
        assert describe(prepared(own), rank=rank, num_ranks=num_ranks).spec == expected
        assert len(list(own)) == 96 // num_ranks, "the script's dataset is unchanged"
    for own in (split_dataset_by_node(whole, 0, 4), split_dataset_by_node(whole, 0, num_ranks).skip(2)):
        assert describe(prepared(own), num_ranks=num_ranks).dataset is own


class Unseeded(IterableDataset):
    """Shuffles or augments differently on every read."""

    seeds = itertools.count()

    def __init__(self, *, shuffles, augments):
        self.shuffles, self.augments = shuffles, augments

    def __iter__(self):
        generator = random.Random(next(self.seeds))
        for number in generator.sample(range(SIZE), SIZE) if self.shuffles else range(SIZE):
            key = {"__key__": str(number)} if self.shuffles and self.augments else {}
            yield {"number": number, "noise": generator.random() * self.augments, **key}


@pytest.mark.parametrize(("shuffles", "augments"), [(True, False), (False, True), (True, True)])
def test_partitions_of_an_unseeded_stream_cover_it_once(shuffles, augments):
    parts = [shard_dataset(Unseeded(shuffles=shuffles, augments=augments), num_shards=3, shard=one) for one in range(3)]
    for part in parts:
        with pytest.raises(NotDistributableError, match="does not yield the same"):
            describe(DataLoader(part, 4))
    assert sorted(example["number"] for part in parts for example in part) == list(range(SIZE))


def test_partition_by_content_needs_no_inspection():
    dataset = Unseeded(shuffles=True, augments=False)
    parts = [list(shard_dataset(dataset, num_shards=2, shard=one, by_content=True)) for one in range(2)]
    assert sorted(example["number"] for part in parts for example in part) == list(range(SIZE))
    assert min(map(len, parts)) > SIZE / 3
    for other in (table(8), stream(8)):
        with pytest.raises(ConfigError, match="needs a PyTorch IterableDataset"):
            shard_dataset(other, num_shards=2, shard=0, by_content=True)
