"""Tests that static dataset shards are disjoint, cover all examples and behave like regular datasets."""

import pickle
from collections import Counter
from itertools import chain, count, islice
from types import SimpleNamespace
from unittest import mock

import datasets
import pytest
import torch
from accelerate.data_loader import prepare_data_loader
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import DataLoader, TensorDataset

from hf_diloco.config import DiLoCoPlugin
from hf_diloco.data.partition.datasets import data_seed, num_shards_of, shard_dataset
from hf_diloco.errors import ConfigError

pytestmark = pytest.mark.fast

SIZE = 23
KINDS = ["list", "torch", "table", "torch stream", "1 file", "3 files", "8 files"]


@pytest.fixture(autouse=True)
def _no_environment(monkeypatch):
    for name in ("SYNCER", "LEARNER_ID", "NUM_SHARDS"):
        monkeypatch.delenv(f"HF_DILOCO_{name}", raising=False)


class Stream(torch.utils.data.IterableDataset):
    """An iterable dataset that splits its examples across DataLoader workers, as PyTorch requires."""

    def __iter__(self):
        worker = torch.utils.data.get_worker_info()
        return iter(range(SIZE)[worker.id :: worker.num_workers] if worker else range(SIZE))


def make(kind):
    if kind == "torch stream":
        return Stream()
    if kind == "list":
        return list(range(SIZE))
    if kind == "torch":
        return TensorDataset(torch.arange(SIZE))
    table = datasets.Dataset.from_dict({"x": list(range(SIZE))})
    return table if kind == "table" else table.to_iterable_dataset(num_shards=int(kind.split()[0]))


def plugin(learner_id, num_shards=None):
    return DiLoCoPlugin(syncer="localhost:29600", learner_id=learner_id, num_shards=num_shards)


def values(examples):
    return [
        int(one["x"] if isinstance(one, dict) else one[0] if isinstance(one, list | tuple) else one) for one in examples
    ]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("num_shards", [1, 2, 4, 7])
def test_shards_are_disjoint_and_complete(kind, num_shards):
    shards = [values(shard_dataset(make(kind), plugin=plugin(one, num_shards))) for one in range(num_shards)]
    assert all(shards)
    assert sorted(chain(*shards)) == list(range(SIZE))


@pytest.mark.parametrize("kind", KINDS)
def test_dataloader_workers_read_each_example_once(kind):
    read = []
    for learner_id in range(4):
        shard = shard_dataset(make(kind), plugin=plugin(learner_id, 4))
        read += values(DataLoader(shard, batch_size=None, num_workers=2, collate_fn=None))
    assert sorted(read) == list(range(SIZE))


@given(size=st.integers(1, 60), num_shards=st.integers(1, 60))
@settings(max_examples=60)
def test_shards_are_balanced_and_too_small_datasets_raise(size, num_shards):
    for whole in (list(range(size)), datasets.Dataset.from_dict({"x": list(range(size))})):
        if size < num_shards:
            with pytest.raises(ConfigError, match=f"{size} examples, fewer than num_shards={num_shards}.*Lower num_sh"):
                shard_dataset(whole, plugin=plugin(0, num_shards))
            continue
        shards = [values(shard_dataset(whole, plugin=plugin(one, num_shards))) for one in range(num_shards)]
        assert sorted(chain(*shards)) == list(range(size))
        assert max(map(len, shards)) - min(map(len, shards)) <= 1


def generate_rows(files):
    for file in files:
        yield from ({"x": x} for x in file)


def stream_of(files):
    return datasets.IterableDataset.from_generator(generate_rows, gen_kwargs={"files": files})


def draw_source(draw, first):
    sizes = draw(st.lists(st.integers(0, 12), min_size=1, max_size=5), label="file sizes")
    sizes[0] += 1
    files = [range(first + 20 * index, first + 20 * index + size) for index, size in enumerate(sizes)]
    table = datasets.Dataset.from_dict({"x": list(chain(*files))})
    if draw(st.booleans(), label="arrow"):
        return table.to_iterable_dataset(num_shards=min(len(files), len(table)))
    return datasets.IterableDataset.from_generator(generate_rows, table.features, {"files": files})


def draw_pipeline(draw):
    stream, starts = draw_source(draw, 0), count(100, 100)
    features = stream.features
    steps = {
        "skip": lambda n: stream.skip(n),
        "take": lambda n: stream.take(3 * n),
        "shuffle": lambda n: stream.shuffle(seed=n, buffer_size=n),
        "filter": lambda n: stream.filter(lambda row: row["x"] % (n + 1) > 0),
        "indexed filter": lambda n: stream.filter(lambda _, index: index >= n, with_indices=True),
        "map": lambda n: stream.map(lambda row: {"x": row["x"] + 1000}, features=features),
        "pack": lambda n: stream.map(
            lambda rows: {"x": [sum(rows["x"])]}, batched=True, batch_size=n, features=features
        ),
        "concatenate": lambda n: datasets.concatenate_datasets([stream, draw_source(draw, next(starts))]),
        "interleave": lambda n: datasets.interleave_datasets([stream, draw_source(draw, next(starts))]),
        "mix": lambda n: datasets.interleave_datasets([stream, draw_source(draw, next(starts))], [0.6, 0.4], seed=n),
    }
    for name, n in draw(
        st.lists(st.tuples(st.sampled_from(list(steps)), st.integers(1, 9)), max_size=4), label="steps"
    ):
        if values(stream):  # datasets cannot combine empty streams
            stream = steps[name](n)
    return stream


def read_in_workers(stream, num_workers):
    """Read a stream as DataLoader workers do, without the cost of forking."""
    workers = [SimpleNamespace(id=one, num_workers=num_workers) for one in range(num_workers)]
    read = []
    for worker in workers or [None]:
        with mock.patch("torch.utils.data.get_worker_info", return_value=worker):
            read += values(stream)
    return read


@given(data=st.data(), num_learners=st.integers(2, 5))
@settings(max_examples=60)
def test_shards_of_any_pipeline_are_disjoint_and_complete(data, num_learners):
    """Check sharding when the epoch, shuffle seed, number of ranks and number of workers differ across learners."""
    whole = draw_pipeline(data.draw)
    expected, read = values(whole), []
    for learner_id in range(num_learners):
        shard = shard_dataset(whole, plugin=plugin(learner_id, num_learners))
        if data.draw(st.booleans(), label="shuffled"):
            shard = shard.shuffle(seed=learner_id, buffer_size=3)
        epoch = data.draw(st.integers(0, 3), label="epoch")
        num_workers = data.draw(st.integers(0, 3), label="workers")
        num_ranks = data.draw(st.integers(1, shard.num_shards), label="ranks")
        for rank in range(num_ranks):
            part = shard.shard(num_ranks, rank)  # as Accelerate does
            part.set_epoch(epoch)
            read += read_in_workers(part, num_workers)
    assert sorted(read) == sorted(expected)
    assert values(whole) == expected


def test_held_out_examples_are_never_read():
    stream = stream_of([range(start, start + 10) for start in range(0, 40, 10)])
    read = []
    for learner_id in range(2):
        shard = shard_dataset(stream.skip(8), plugin=plugin(learner_id, 2))
        for rank in range(2):
            loader = prepare_data_loader(DataLoader(shard, num_workers=2), num_processes=2, process_index=rank)
            loader.set_epoch(learner_id)
            read += values(loader)
    assert sorted(read) == list(range(8, 40))


@pytest.mark.parametrize("num_shards", [2, 4])
@pytest.mark.parametrize("file_starts", [None, [0], [0, 1000, 2000, 3000], [0, 3, 10, 3900]])
def test_shards_are_representative_of_sorted_and_periodic_data(file_starts, num_shards):
    whole = range(4000)
    if file_starts:
        whole = stream_of(list(map(range, file_starts, [*file_starts[1:], 4000], strict=True)))
    for index in range(num_shards):
        shard = values(shard_dataset(whole, num_shards=num_shards, shard=index))
        expected = dict.fromkeys(range(4), 1000 / num_shards)
        assert Counter(x // 1000 for x in shard) == pytest.approx(expected, abs=3)
        assert Counter(x % 4 for x in shard) == pytest.approx(expected, rel=0.15)


def test_sharding_preserves_stream_properties():
    whole = make("8 files").shuffle(seed=0).with_format("torch")
    shard = pickle.loads(pickle.dumps(shard_dataset(whole, num_shards=2, shard=0)))
    assert (shard.features, shard.num_shards) == (whole.features, whole.num_shards)
    assert isinstance(next(iter(shard))["x"], torch.Tensor)
    first = values(shard)
    shard.set_epoch(1)
    assert values(shard) != first


def test_upstream_map_runs_only_on_the_shard():
    mapped = []
    whole = make("3 files").skip(2).map(lambda row: mapped.append(row["x"]) or row)
    assert values(shard_dataset(whole, num_shards=3, shard=1)) == mapped


@pytest.mark.parametrize("num_read", [0, 2, 7])
def test_stream_resumes_from_its_state_dict(num_read):
    for whole in (make("3 files"), make("3 files").skip(1), stream_of([range(9), range(9, SIZE)])):
        first, second = (shard_dataset(whole, num_shards=2, shard=1) for _ in range(2))
        read = values(islice(first, num_read))
        second.load_state_dict(first.state_dict())
        assert read + values(second) == values(first)


def test_infinite_stream_is_read_lazily():
    shards = [shard_dataset(stream_of([range(2**62)]), num_shards=2, shard=one) for one in range(2)]
    assert sorted(chain(*(values(shard.take(5)) for shard in shards))) == list(range(10))


def test_sharding_by_files_assigns_whole_files():
    whole = stream_of([range(start, start + 10) for start in range(0, 60, 10)])
    shards = [values(shard_dataset(whole, num_shards=3, shard=one, by_files=True)) for one in range(3)]
    assert sorted(chain(*shards)) == list(range(60))
    assert [len({x // 10 for x in shard}) for shard in shards] == [2, 2, 2]
    for dataset, cause in ((whole.skip(1), "uses skip"), (make("1 file"), "stream has 1"), (make("list"), "got list")):
        with pytest.raises(ConfigError, match=cause):
            shard_dataset(dataset, num_shards=3, shard=0, by_files=True)


@pytest.mark.parametrize("kind", KINDS)
def test_explicit_shard_overrides_learner_id(kind):
    expected = values(shard_dataset(make(kind), plugin=plugin(2, 3)))
    assert values(shard_dataset(make(kind), num_shards=3, shard=2)) == expected
    assert values(shard_dataset(make(kind), shard=2, plugin=plugin(0, 3))) == expected


@pytest.mark.parametrize("shard", [-1, 3, 0.5, "1"])
def test_out_of_range_shard_raises(shard):
    with pytest.raises(ConfigError, match="it must be 0 to 2"):
        shard_dataset(make("list"), num_shards=3, shard=shard)


def test_dataset_is_unchanged_without_syncer():
    dataset = make("table")
    assert shard_dataset(dataset) is dataset
    assert shard_dataset(dataset, num_shards=3) is dataset


def test_shard_is_read_from_environment(monkeypatch):
    monkeypatch.setenv("HF_DILOCO_SYNCER", "localhost:29600")
    monkeypatch.setenv("HF_DILOCO_LEARNER_ID", "1")
    with pytest.raises(ConfigError, match="Set HF_DILOCO_NUM_SHARDS"):
        shard_dataset(make("table"))
    assert num_shards_of(DiLoCoPlugin()) is None
    monkeypatch.setenv("HF_DILOCO_NUM_SHARDS", "2")
    assert values(shard_dataset(make("table"))) == values(shard_dataset(make("list"), num_shards=2, shard=1))
    assert values(shard_dataset(make("table"), num_shards=3)) == values(
        shard_dataset(make("list"), num_shards=3, shard=1)
    )
    assert num_shards_of(DiLoCoPlugin()) == 3


@pytest.mark.parametrize("kind", KINDS)
def test_second_reader_of_a_shard_has_another_order_unless_it_is_a_successor(kind):
    own = values(shard_dataset(make(kind), plugin=plugin(1, 3)))
    assert values(shard_dataset(make(kind), plugin=plugin(10_000, 3))) == own
    other = values(shard_dataset(make(kind), plugin=plugin(4, 3)))
    assert sorted(own) == sorted(other)
    assert (own != other) is ("file" in kind), "the order of map-style ones comes from the sampler"


def test_out_of_range_num_shards_raises():
    with pytest.raises(ConfigError, match="at least 1"):
        shard_dataset(make("table"), num_shards=0, plugin=plugin(0))


def test_unsupported_dataset_type_raises():
    with pytest.raises(TypeError, match="cannot split a generator"):
        shard_dataset((number for number in range(3)), plugin=plugin(0, 2))
    for text in ("imdb", b"imdb"):
        with pytest.raises(TypeError, match=r"got b?'imdb'; load it first: datasets.load_dataset"):
            shard_dataset(text, plugin=plugin(0, 2))
    with pytest.raises(TypeError, match="DatasetDict with train, test"):
        shard_dataset(datasets.DatasetDict(train=make("table"), test=make("table")), plugin=plugin(0, 2))


def test_seeds_do_not_collide_across_epochs():
    seeds = {data_seed(seed, learner) + epoch for seed in (0, 42) for learner in range(32) for epoch in range(100)}
    assert len(seeds) == 2 * 32 * 100
    assert all(0 <= seed < 2**31 + 100 for seed in seeds)
    assert data_seed(42, 1) == data_seed(42, 1) == 1190202022
