"""Tests for distributing dataloaders with custom samplers, and for the fallback when that is not possible."""

import itertools
import pickle
import random
from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import datasets
import numpy as np
import pytest
import torch
from accelerate import PartialState
from accelerate.data_loader import BatchSamplerShard, DataLoaderDispatcher, SkipBatchSampler, prepare_data_loader
from test_distributed_data import batches, coverage, learner, reads, table
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    WeightedRandomSampler,
)
from transformers.trainer_pt_utils import BatchRebalanceSampler

from hf_diloco import shard_dataset
from hf_diloco.data.leases.coverage import Coverage
from hf_diloco.data.readers.indexed import TableReader
from hf_diloco.data.readers.sequential import StreamReader
from hf_diloco.data.sources.fingerprint import probe_table
from hf_diloco.data.sources.inspection import NotDistributableError, source_of
from hf_diloco.data.sources.sampler_order import order_digest
from hf_diloco.data.sources.samplers import reseed
from hf_diloco.integrations.shared.distribution import _agree
from hf_diloco.protocol.data_records import DataPlan

pytestmark = [pytest.mark.conformance, pytest.mark.fast]

SIZE = 42
ROWS = [{"input_ids": torch.tensor([number])} for number in range(SIZE)]


class SeededBatches:
    """A sampler that shuffles by seed and epoch and splits batches across ranks, like the one in ms-swift."""

    def __init__(self, rank=0, num_ranks=1, batch_size=4):
        self.base_seed, self.epoch = 42, 0
        self.part, self.batch_size = slice(rank, None, num_ranks), batch_size

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return -(-len(range(SIZE)[self.part]) // self.batch_size)

    def __iter__(self):
        order = torch.randperm(SIZE, generator=torch.Generator().manual_seed(self.base_seed + self.epoch))
        return iter(order[self.part].split(self.batch_size))


class UnevenBatches:
    """A batch sampler that shuffles in place with a NumPy generator and batches even and odd indices separately."""

    def __init__(self):
        self.rng, self.indices = np.random.default_rng(), list(range(SIZE))

    def __len__(self):
        return 12

    def __iter__(self):
        self.rng.shuffle(self.indices)
        for parity in (0, 1):
            yield from BatchSampler([index for index in self.indices if index % 2 == parity], 4, drop_last=False)


class Bins(BatchSampler):
    """A packing batch sampler like Axolotl's. Each batch has two rows of two examples each."""

    def __iter__(self):
        return iter(BatchSampler(BatchSampler(self.sampler, 2, drop_last=False), 2, drop_last=False))


class Packed:
    def __len__(self):
        return SIZE

    def __getitem__(self, indices):
        return {"input_ids": torch.tensor(indices).flatten()}


class Doubling(DataLoader):
    def __iter__(self):
        return ({"input_ids": 2 * batch["input_ids"]} for batch in super().__iter__())


class Repeating:
    """A batch sampler that repeats each batch, like the one used for GRPO."""

    def __len__(self):
        return 20

    def __iter__(self):
        return iter([[first, first + 1] for first in range(0, 20, 2) for _ in range(2)])


class Endless:
    def __init__(self, seed=0):
        self.seed = seed

    def __iter__(self):
        generator = random.Random(self.seed)
        return (generator.sample(range(SIZE), 4) for _ in itertools.count())


LOADERS = {
    "own batch sampler": lambda prepare: DataLoader(ROWS, batch_sampler=SeededBatches()),
    "own sampler": lambda prepare: prepare(DataLoader(ROWS, 4, sampler=WeightedRandomSampler([1] * SIZE, SIZE, False))),
    "uneven": lambda prepare: prepare(DataLoader(ROWS, batch_sampler=UnevenBatches())),
    "packing": lambda prepare: prepare(DataLoader(Packed(), batch_sampler=Bins(RandomSampler(ROWS), 4, False))),
    "dataset batches": lambda prepare: DataLoader(Packed(), batch_size=None, sampler=SeededBatches()),
    "list of batches": lambda prepare: list(DataLoader(ROWS, 4)),
}


def with_loader(run, learner_id, make, **arguments):
    trainer = learner(run, learner_id, table(SIZE), **arguments)
    trainer.get_train_dataloader = lambda: make(trainer.accelerator.prepare)
    return trainer


def describe(loader, batches_per_step=1, rank=0, num_ranks=1, group=None):
    accelerator = SimpleNamespace(process_index=rank, num_processes=num_ranks, device=None, non_blocking=False)
    return source_of(loader, accelerator, batches_per_step, group=group)


def read_epoch(source, epoch=0):
    reader, size = TableReader(source, DataPlan(source.spec)), source.spec.epoch_size
    reader.queue.extend([(epoch * size, (epoch + 1) * size)])
    return [batch.inputs["input_ids"].flatten().tolist() for batch in reader.batches()]


@pytest.mark.parametrize("kind", ["own batch sampler", "list of batches"])
def test_custom_dataloader_is_split_across_learners(run, kind):
    run = run(expected_learners=2, min_quorum=2)
    trainers = [with_loader(run, who, LOADERS[kind]) for who in range(2)]
    run.train(*trainers)
    assert reads(*trainers) == dict.fromkeys(range(SIZE), 2)
    assert coverage(run) == [(2 * (SIZE if kind == "own batch sampler" else 11), 0, 0)]
    assert not run.lines("warning")


@pytest.mark.parametrize("kind", ["own sampler", "uneven", "packing", "dataset batches"])
def test_custom_sampler_is_deterministic_and_reshuffles_each_epoch(kind):
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    first, second = (source_of(LOADERS[kind](accelerator.prepare), accelerator, 1) for _ in range(2))
    assert (first.spec, first.first_items) == (second.spec, second.first_items)
    assert first.spec.order == "sampler"
    epochs = [read_epoch(first, epoch) for epoch in range(2)]
    assert read_epoch(second, 1) == epochs[1] != epochs[0]
    assert [sorted(sum(epoch, [])) for epoch in epochs] == [list(range(SIZE))] * 2  # noqa: RUF017
    assert kind != "uneven" or all(len({number % 2 for number in batch}) == 1 for batch in epochs[1])


def test_single_learner_preserves_sampler_order(run):
    run = run()
    plain, alone = (with_loader(run, who, LOADERS["own batch sampler"], num_train_epochs=1) for who in (None, 0))
    plain.train()
    run.train(alone)
    assert batches(alone) == batches(plain)


def test_per_rank_samplers_match_single_rank_order():
    alone = describe(DataLoader(ROWS, batch_sampler=SeededBatches(batch_size=6)))
    ranks = [describe(DataLoader(ROWS, batch_sampler=SeededBatches(rank, 2)), 1, rank, 2) for rank in range(2)]
    assert order_digest([one.first_items for one in ranks]) == order_digest([alone.first_items])
    assert {one.spec.epoch_size for one in (alone, *ranks)} == {SIZE}
    for rank, source in enumerate(ranks):
        assert read_epoch(source) == [batch.tolist() for batch in SeededBatches(rank, 2)]


def test_rebalanced_ranks_read_their_own_batches_which_are_counted_as_batches():
    PartialState(cpu=True)
    rows = [{"input_ids": torch.tensor([number])} for number in range(40)]
    found = []
    for rank in range(2):
        sampler = BatchRebalanceSampler([1 + number**2 % 50 for number in range(40)], 8, 2, 2, rank=rank)
        loader = prepare_data_loader(DataLoader(rows, batch_sampler=sampler), num_processes=2, process_index=rank)
        loader.batch_sampler.num_processes, loader.batch_sampler.process_index = 1, 0  # as Trainer does
        source = describe(loader, 2, rank, 2)
        assert (source.order.is_per_rank, source.spec.epoch_size, source.spec.unit) == (True, 20, "batches")
        assert read_epoch(source) == list(sampler)
        found += itertools.chain.from_iterable(read_epoch(source))
    assert sorted(found) == list(range(40))


@pytest.mark.parametrize(
    ("kind", "text"),
    [
        ("uneven", "24 batches trained"),
        ("list of batches", "22 batches trained"),
        ("own sampler", "84 examples trained"),
    ],
)
def test_coverage_names_what_it_counts(run, kind, text):
    run = run()
    run.train(with_loader(run, 0, LOADERS[kind]))
    (coverage,) = run.syncer.status()["coverage"]
    assert str(Coverage(**coverage)).startswith(text)


def test_dataloader_subclass_is_kept_and_skip_sampler_is_removed():
    source = describe(Doubling(ROWS, batch_sampler=SkipBatchSampler(SeededBatches(), 3)))
    assert read_epoch(source) == [(2 * batch).tolist() for batch in SeededBatches()]


def test_repeats_of_a_batch_are_leased_together():
    loader = DataLoader(ROWS, batch_sampler=Repeating())
    specs = [describe(loader, batches_per_step).spec for batches_per_step in (1, 2, 3)]
    assert [(spec.step_size, spec.block_size, spec.num_copies) for spec in specs] == [(2, 4, 2), (4, 0, 2), (6, 12, 2)]


def test_copies_of_a_prompt_count_as_one_example():
    like_grpo = [4 * [first] + 4 * [first + 1] for first in range(0, 20, 2) for _ in range(2)]
    spec = describe(DataLoader(ROWS, batch_sampler=like_grpo), batches_per_step=2).spec
    assert spec.epoch_size == 20 * spec.num_copies == 160


def test_sampler_that_counts_its_passes_has_its_own_order_in_each_epoch():
    class Rotating:
        passes = 0

        def __len__(self):
            return SIZE

        def __iter__(self):
            self.passes += 1
            return iter(np.roll(range(SIZE), self.passes).tolist())

    source, plain = (make(DataLoader(ROWS, 4, sampler=Rotating())) for make in (describe, lambda loader: loader))
    passes = [[batch["input_ids"].flatten().tolist() for batch in plain] for _ in range(3)]
    assert [read_epoch(source, epoch) for epoch in (2, 0, 1)] == [passes[2], passes[0], passes[1]]


def test_sampler_with_an_order_of_its_own_is_not_distributable():
    class Unseeded:
        def __len__(self):
            return SIZE

        def __iter__(self):
            return iter(np.random.default_rng().permutation(SIZE).tolist())

    with pytest.raises(NotDistributableError, match="does not follow from a seed"):
        describe(DataLoader(ROWS, 4, sampler=Unseeded()))


@pytest.mark.parametrize("is_shuffled", [False, True])
def test_checks_differ_if_learners_shuffle_their_data_between_epochs(is_shuffled):
    checks = []
    for learner_id in range(2):
        rows = list(ROWS)
        source = describe(DataLoader(rows, batch_sampler=SeededBatches()))
        reader = TableReader(source, DataPlan(source.spec))
        if is_shuffled:
            random.Random(learner_id).shuffle(rows)
        reader.queue.extend([(source.spec.epoch_size, source.spec.epoch_size + 4)])
        list(reader.batches())
        checks.append({check.key: check.digest for check in reader.checks})
    assert set() < checks[0].keys() == checks[1].keys()
    assert (checks[0] != checks[1]) == is_shuffled


def test_learners_get_different_batches_if_sampler_has_no_length(run, caplog, monkeypatch):
    monkeypatch.setenv("HF_DILOCO_OWN_DATA", "1")
    caplog.set_level("INFO", "hf_diloco")
    run = run(expected_learners=2, min_quorum=2, recipe_learners=1)
    trainers = [
        with_loader(run, who, lambda _: DataLoader(ROWS, batch_sampler=Endless()), max_steps=12) for who in (0, 1)
    ]
    run.train(*trainers)
    assert "not distributed, because the sampler Endless has no length" in caplog.text
    assert set(Counter(tuple(batch) for trainer in trainers for batch in batches(trainer)).values()) == {1}


class InOrder:
    def __iter__(self):
        return ([first % SIZE, first // SIZE] for first in itertools.count())


class OwnBatches(IterableDataset):
    """A stream of batches of two examples, which starts one batch later in each epoch."""

    def __init__(self, rows=ROWS):
        self.rows = rows
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        yield from DataLoader(self.rows[2 * self.epoch :] + self.rows[: 2 * self.epoch], 2)


def dispatched(kind, rows=ROWS, **options):
    PartialState(cpu=True)
    if kind == "sampler":
        return DataLoaderDispatcher(rows, batch_sampler=InOrder(), **options)
    return DataLoaderDispatcher(OwnBatches(rows), batch_size=None, **options)


def read_stream(source, *spans, epoch_ends=()):
    reader = StreamReader(source, DataPlan(source.spec, epoch_ends))
    reader.queue.extend(spans)
    read = []
    while reader.queue:
        read += [batch.inputs["input_ids"].flatten().tolist() for batch in reader.batches()]
    return read


@pytest.mark.parametrize("kind", ["sampler", "stream"])
def test_dispatched_batches_are_dealt_like_those_of_ddp_ranks(kind):
    """Two learners of two ranks each, whose leases alternate, read the batches of four DDP ranks."""
    order = list(itertools.islice(InOrder(), 20)) if kind == "sampler" else list(BatchSampler(range(40), 2, False))
    for who, rank in itertools.product(range(2), range(2)):
        source = describe(dispatched(kind), batches_per_step=3, rank=rank, num_ranks=2)
        leases = [(first, first + 2) for first in range(2 * who, 20, 4)]
        assert read_stream(source, *leases) == list(BatchSamplerShard(order, 4, 2 * who + rank, even_batches=False))
        assert source.spec.step_size == 6


def own_batches(epoch):
    """Return the batches of `OwnBatches` in an epoch. The positions of a lease count these batches."""
    stream = OwnBatches()
    stream.set_epoch(epoch)
    return [batch["input_ids"].flatten().tolist() for batch in stream]


@pytest.mark.parametrize("drop_last", [False, True])
def test_last_dispatched_batch_is_padded_or_dropped(drop_last):
    """Two ranks share an odd number of batches, so both get the last one or neither, before the next epoch begins."""
    first_epoch, second_epoch, num_ranks = own_batches(0), own_batches(1), 2
    assert len(first_epoch) % num_ranks == 1
    last_position = len(first_epoch) - 1
    lease = (last_position, last_position + 1 + num_ranks)
    last = [] if drop_last else [first_epoch[-1]]
    for rank in range(num_ranks):
        source = describe(dispatched("stream", _drop_last=drop_last), rank=rank, num_ranks=num_ranks)
        assert read_stream(source, lease) == [*last, second_epoch[rank]]


@pytest.mark.parametrize("num_ranks", [1, 2])
def test_stream_of_batches_follows_the_epoch(num_ranks):
    loader = dispatched("stream")
    source = describe(loader, num_ranks=num_ranks)
    first_epoch, second_epoch = own_batches(0), own_batches(1)
    assert second_epoch[0] != first_epoch[0]
    assert read_stream(source, (len(first_epoch), len(first_epoch) + num_ranks)) == [second_epoch[0]]
    assert describe(loader, num_ranks=num_ranks).first_items == source.first_items


def test_dispatched_stream_is_shared_only_if_all_ranks_have_it(monkeypatch):
    def agree(*rows):
        """Return the result of the last rank, which has gathered the data of all."""
        gathered = []

        def gather(ranks, own, group):
            gathered.append(own)
            ranks[: len(gathered)] = gathered

        monkeypatch.setattr("torch.distributed.all_gather_object", gather)
        sources = [describe(dispatched("stream", own), 1, rank, len(rows)) for rank, own in enumerate(rows)]
        return [_agree(source, SimpleNamespace(size=lambda: len(rows))) for source in sources][-1]

    assert agree(ROWS, ROWS).spec.dataset == agree(ROWS).spec.dataset
    assert agree(ROWS, ROWS[::-1]) is None


def ranks_in_turn(monkeypatch, num_ranks):
    """Return the group of each rank, for ranks that run one after the other and receive a broadcast of the first."""
    sent = []

    def broadcast(objects, src, group):
        sent.append(pickle.dumps(objects))
        objects[:] = pickle.loads(sent[0])

    monkeypatch.setattr("torch.distributed.broadcast_object_list", broadcast)
    return [SimpleNamespace(rank=lambda rank=rank: rank) for rank in range(num_ranks)]


@pytest.mark.parametrize(("suffix", "num_hashed"), [("jsonl", 0), ("bin", 20)])
def test_only_rank_zero_opens_files_to_describe_a_stream(monkeypatch, tmp_path, suffix, num_hashed):
    files, hashed, log = [str(tmp_path / f"{number}.{suffix}") for number in range(20)], [], tmp_path / "opened"
    for file in files:
        Path(file).write_text(file)

    def rows(files):
        for file in files:
            log.write_text(f"{log.read_text()}{file}\n")
            yield from ({"text": f"{file} {row}"} for row in range(40))

    monkeypatch.setattr("hf_diloco.data.readers.files.names._content_digest", lambda path: hashed.append(path) or path)
    PartialState(cpu=True)
    stream = datasets.IterableDataset.from_generator(rows, gen_kwargs={"files": files})
    specs = set()
    for rank, group in enumerate(ranks_in_turn(monkeypatch, 3)):
        log.write_text("")
        specs.add(describe(DataLoaderDispatcher(stream, batch_size=2), 1, rank, 3, group).spec)
        assert len(set(log.read_text().splitlines())) <= (0 if rank else 4)
    assert (len(specs), len(hashed)) == (1, num_hashed)


@pytest.mark.parametrize("batch_size", [None, 2])
def test_other_ranks_do_not_read_a_dispatched_queue(monkeypatch, batch_size):
    class Queue(IterableDataset):
        def __iter__(self):
            while True:
                yield rows.pop()

    rows = ROWS * 9
    groups = ranks_in_turn(monkeypatch, 2)
    PartialState(cpu=True)
    for rank in range(2):
        with pytest.raises(NotDistributableError, match="rank 0 cannot" if rank else None):
            describe(DataLoaderDispatcher(Queue(), batch_size=batch_size), rank=rank, num_ranks=2, group=groups[rank])
        rows.clear()


@pytest.mark.parametrize("placeholder", [[], None])
def test_dispatched_stream_may_exist_only_on_rank_zero(placeholder):
    with pytest.raises(NotDistributableError, match="rank 1 cannot read"):
        describe(dispatched("stream", placeholder), rank=1, num_ranks=2)


@pytest.mark.parametrize("kind", ["sampler", "stream"])
def test_split_dispatched_batches_are_left_to_accelerate(kind):
    with pytest.raises(NotDistributableError, match="split"):
        describe(dispatched(kind, split_batches=True), num_ranks=2)


@pytest.mark.parametrize("is_prepared", [False, True])
def test_unshuffled_sampler_without_length_is_distributed(run, is_prepared, no_spare_data):
    def make(prepare):
        loader = DataLoader(ROWS, batch_sampler=InOrder())
        return prepare(loader) if is_prepared else loader

    run = run(expected_learners=2, min_quorum=2)
    trainers = [with_loader(run, who, make, max_steps=6) for who in (0, 1)]
    run.train(*trainers)
    assert set(Counter(tuple(batch) for trainer in trainers for batch in batches(trainer)).values()) == {1}
    assert not run.lines("warning")


def test_sampler_that_is_an_iterator_is_not_consumed():
    indices = itertools.cycle(range(SIZE))
    with pytest.raises(NotDistributableError, match="has no length"):
        describe(DataLoader(ROWS, 4, sampler=indices))
    assert next(indices) == 0


class Once:
    """A sampler with a length that can be read only once."""

    def __init__(self):
        self.indices = (index for index in range(SIZE))

    def __len__(self):
        return SIZE

    def __iter__(self):
        return self.indices


def test_one_shot_sampler_with_length_is_not_consumed():
    sampler = Once()
    with pytest.raises(NotDistributableError, match="Once reads from a one-shot iterator"):
        describe(DataLoader(ROWS, 4, sampler=sampler))
    assert list(sampler) == list(range(SIZE))


def test_sampler_that_renews_its_iterator_is_distributed():
    class Renewing(Once):
        def __iter__(self):
            self.indices = iter(range(SIZE))
            return self.indices

    assert read_epoch(describe(DataLoader(ROWS, SIZE, sampler=Renewing())), epoch=1) == [list(range(SIZE))]


class OneShotStream(IterableDataset):
    def __init__(self, rows):
        self.rows = iter(rows)

    def __iter__(self):
        return self.rows


@pytest.mark.parametrize("makes_batches", [False, True])
def test_shards_of_one_shot_stream_cover_it_once(run, makes_batches):
    def make(learner_id):
        rows = DataLoader(ROWS[:40], 4) if makes_batches else ROWS[:40]
        shard = shard_dataset(OneShotStream(rows), num_shards=2, shard=learner_id)
        return lambda prepare: prepare(DataLoader(shard, None if makes_batches else 4))

    trainers = []
    for who in range(2):
        alone = run(f"learner {who}")
        trainers.append(with_loader(alone, who, make(who), max_steps=5))
        alone.train(trainers[-1])
    assert reads(*trainers) == dict.fromkeys(range(40), 1)


def test_reseeding_is_idempotent_and_preserves_manual_sharding():
    loaders = [DataLoader(ROWS, sampler=DistributedSampler(ROWS, count, 0, seed=1)) for count in (1, 2)]
    for loader in loaders * 2:
        reseed(loader, 10)
    assert [loader.sampler.seed for loader in loaders] == [11, 1]


def test_fingerprint_ignores_float_rounding_errors():
    def make(scale):
        values = np.random.default_rng(0).normal(size=(40, 3, 5)) * scale
        return datasets.Dataset.from_dict({"scalar": values[:, 0, 0], "list": values[:, 0], "matrix": values})

    first, nearly, other = (probe_table(make(scale)).fingerprints for scale in (1, 1 + 1e-15, 1.1))
    assert first.current == nearly.current != other.current
    assert probe_table([{"x": [0.1, 0.25]}]).fingerprints.alias == "1e449a57c5c6", "as stored by earlier builds"
