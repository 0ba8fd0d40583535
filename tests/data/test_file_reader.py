"""Tests for reading a stream by its files, with leases from a plain list instead of a syncer."""

import errno
import gzip
import json
import os
import random
from collections import Counter
from itertools import count, islice
from types import SimpleNamespace

import datasets
import fsspec
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from accelerate import PartialState
from accelerate.data_loader import DataLoaderDispatcher

from hf_diloco import shard_dataset
from hf_diloco.data.leases.state import DatasetState, Reader
from hf_diloco.data.readers import read_errors
from hf_diloco.data.readers.files import parquet
from hf_diloco.data.readers.files.names import keys_of, name_of
from hf_diloco.data.readers.files.open_file import Findings, OpenFile
from hf_diloco.data.readers.files.reader import FileReader
from hf_diloco.data.readers.files.split_stream import SplitStream
from hf_diloco.data.readers.sequential import StreamReader
from hf_diloco.data.sources.inspection import source_of
from hf_diloco.data.sources.samplers import NotDistributableError
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.data_records import COMPONENT_SIZE, CONCLUSIVE, FILE_SIZE, DataPlan, DataSpec, Lease, split_keys

pytestmark = pytest.mark.fast

NUM_FILES, NUM_ROWS = 6, 100
EVERY_ID = list(range(NUM_FILES * NUM_ROWS))


def rows(files):
    for file in files:
        yield from ({"id": NUM_ROWS * file + row} for row in range(NUM_ROWS))


def generated(generator=rows, files=range(NUM_FILES)):
    return datasets.IterableDataset.from_generator(generator, gen_kwargs={"files": list(files)})


def write(directory, files=range(NUM_FILES)):
    directory.mkdir(exist_ok=True)
    for file in files:
        (directory / f"{file}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows([file])))
    return directory


def load(directory):
    files = sorted(map(str, directory.iterdir()))
    return datasets.load_dataset("json", data_files=files, split="train", streaming=True, cache_dir=directory.parent)


def ids(examples):
    return [int(example["id"]) for example in examples]


def describe(stream, batch_size=10, collate=ids, **options):
    PartialState(cpu=True)
    accelerator = SimpleNamespace(process_index=0, num_processes=1, device=None, non_blocking=False)
    return source_of(DataLoaderDispatcher(stream, batch_size=batch_size, collate_fn=collate, **options), accelerator, 1)


def keys(source, component=0):
    return split_keys(source.spec.shards.keys[component])


def whole_shards(source, component):
    bases = count(component * COMPONENT_SIZE, FILE_SIZE)
    for epoch in count():
        for key in keys(source, component):
            yield Lease(component, key, epoch, ((0, FILE_SIZE),), next(bases), reader=0)


def open_reader(source):
    return FileReader(source, DataPlan(source.spec, num_open_shards=4))


def batches(reader, *leases):
    while True:
        for need in reader.needs:
            for lease in islice(leases[need.source], 4):
                reader.add(lease._replace(reader=need.reader))
        if batch := reader.next_batch():
            yield batch


def first_epoch(stream, **options):
    """Return the reader, and the id at each ``(key, offset)`` of the first epoch."""
    source = describe(stream, batch_size=1, **options)
    reader, found = open_reader(source), {}
    for batch in batches(reader, whole_shards(source, 0)):
        if batch.epoch:
            reader.close()
            return reader, found
        ((lease, offset, _),) = batch.reads
        if not lease.epoch:
            assert found.setdefault((lease.key, offset), batch.inputs[0]) == batch.inputs[0]


@pytest.mark.parametrize("num_workers", [0, 1])
def test_divided_batches_are_cut_from_the_same_examples(num_workers):
    source = describe(datasets.Dataset.from_dict({"id": range(400)}).to_iterable_dataset(4), num_workers=num_workers)
    readers = open_reader(source), open_reader(source)
    whole, divided = (batches(reader, whole_shards(source, 0)) for reader in readers)
    found = []
    for share in 1, 0.3, 1:
        readers[1].sizes.follow(share)
        found += islice(divided, 7)
    # A worker has collated two batches in advance.
    middle = [10, 10, 4, 2, 4, 2, 4] if num_workers else [4, 2, 4, 2, 4, 2, 4]
    assert [len(batch.inputs) for batch in found] == [10] * 7 + middle + [10] * 7
    assert all(sum(stop - start for _, start, stop in batch.reads) == len(batch.inputs) for batch in found)
    examples = [example for batch in found for example in batch.inputs]
    assert examples == [example for batch in islice(whole, 21) for example in batch.inputs][: len(examples)]
    for reader in readers:
        reader.close()


def pack_pairs(batch):
    return {"id": batch["id"][::2]}


PIPELINES = {
    "plain": lambda stream: stream,
    "map and filter": lambda stream: stream.map(lambda row: {"id": 2 * row["id"]}).filter(lambda row: row["id"] % 3),
    "packing": lambda stream: stream.map(pack_pairs, batched=True, batch_size=50).shuffle(seed=1, buffer_size=200),
    "unseeded shuffle": lambda stream: stream.shuffle(buffer_size=100).with_format("torch"),
    "arrow map": lambda stream: stream.with_format("arrow").map(lambda table: table, batched=True).with_format(None),
    "held-out rows": lambda stream: stream.skip(130).shuffle(seed=0),
    "concatenation": lambda stream: datasets.concatenate_datasets([stream, generated(files=[7, 8])]).shuffle(seed=0),
    "static shard": lambda stream: shard_dataset(stream, num_shards=2, shard=1, by_files=True),
}


@pytest.mark.parametrize("name", PIPELINES)
def test_shards_yield_the_examples_of_the_whole_stream(tmp_path, name):
    stream = PIPELINES[name](load(write(tmp_path / "data")))
    assert sorted(first_epoch(stream)[1].values()) == sorted(ids(stream))


def test_workers_read_the_same_positions_as_the_main_process():
    stream = datasets.Dataset.from_dict({"id": EVERY_ID}).to_iterable_dataset(NUM_FILES).shuffle(seed=0)
    assert first_epoch(stream, num_workers=2)[1] == first_epoch(stream)[1]


def randomly_ordered(files):
    examples = list(rows(files))
    random.shuffle(examples)
    yield from examples


def test_another_learner_continues_a_shard_exactly():
    stream = generated(randomly_ordered).shuffle(buffer_size=200)
    _, found = first_epoch(stream)
    random.seed(1)
    source = describe(generated(randomly_ordered).shuffle(buffer_size=200), batch_size=15)
    reader, key = open_reader(source), keys(source)[2]
    reader.add(Lease(0, key, 0, ((20, 25), (90, FILE_SIZE)), reader=0))
    state = random.getstate()
    assert reader.next_batch().inputs == [found[key, offset] for offset in (*range(20, 25), *range(90, 100))]
    assert reader.next_batch() is None
    assert [length for _, length in reader.ended] == [NUM_ROWS]
    assert random.getstate() == state


def test_file_stays_open_between_windows_and_revoked_positions_are_left_out():
    seen = []
    source = describe(generated().map(lambda row: seen.append(row["id"]) or row), batch_size=5)
    reader, read = open_reader(source), []
    seen.clear()
    for start in (0, 30, 60):
        reader.add(Lease(0, keys(source)[0], 0, ((start, start + 10),), reader=0))
        read += reader.next_batch().inputs
        reader.revoke(((start + 5, start + 10),))
        assert (reader.next_batch(), reader.needs) == (None, ((0, 0),))
    assert read == [*range(5), *range(30, 35), *range(60, 65)]
    assert len(seen) == len(set(seen))


def test_order_within_a_file_does_not_depend_on_the_mixture(tmp_path):
    web, code = load(write(tmp_path / "web")), load(write(tmp_path / "code", [10, 11]))
    orders = []
    for parts in ([web], [web, code], [code, web]):
        stream = datasets.interleave_datasets(parts, [0.5, 0.5], seed=0) if len(parts) > 1 else web
        source = describe(stream.shuffle(seed=0, buffer_size=200).map(lambda row: row), batch_size=40)
        reader = open_reader(source)
        for number, part in enumerate(parts):
            base = 0 if part is web else COMPONENT_SIZE
            reader.add(Lease(number, keys(source, number)[0], 0, ((0, 100),), base, reader=0))
        orders.append([number for number in reader.next_batch().inputs if number < 1000][:8])
    assert orders[0] == orders[1] == orders[2] != sorted(orders[0])


@pytest.mark.parametrize(
    "pattern", ["{root}/{name}/0.bin", "https://store.invalid/get?file={name}", "zip://{name}::https://store.invalid/a"]
)
def test_key_does_not_depend_on_files_with_a_similar_name(tmp_path, pattern):
    for name in "ab":
        (tmp_path / name).mkdir()
        (tmp_path / name / "0.bin").write_text(name)
    first, second = (name_of([pattern.format(root=tmp_path, name=name)]) for name in "ab")
    assert keys_of([first, second]) == keys_of([first]) + keys_of([second])


@pytest.mark.parametrize(
    "pattern", ["hf://datasets/a/b@{0}/0.gz", "gzip://0::https://store.invalid/0.gz?se={0}&sig={0}"]
)
def test_key_survives_a_new_commit_or_signature(pattern):
    assert keys_of([name_of([pattern.format("0" * 40)])]) == keys_of([name_of([pattern.format("1" * 40)])])


def test_text_files_of_equal_name_and_size_are_told_apart_wherever_they_are(tmp_path):
    def keys_in(folders):
        for folder, text in zip(folders, "xy", strict=True):
            (tmp_path / folder).mkdir()
            (tmp_path / folder / "0.txt").write_text(text)
        return keys_of([name_of([tmp_path / folder / "0.txt"]) for folder in folders])

    assert keys_in("ab") == keys_in("dc")


def test_batches_mix_several_shards():
    source = describe(generated(), batch_size=4)
    read = islice(batches(open_reader(source), whole_shards(source, 0)), 8)
    assert [len({number // NUM_ROWS for number in batch.inputs}) for batch in read] == [1, 1, 2, 2, 3, 3, 4, 4]


@pytest.mark.parametrize("is_packed", [False, True])
def test_mixture_keeps_its_weights(is_packed):
    def pack(batch):  # a row of the small source fills three blocks
        return {"id": [number for number in batch["id"] for _ in range(3 if number >= 1000 else 1)]}

    parts = [generated(), generated(files=[10])]
    stream = datasets.interleave_datasets(parts, [0.8, 0.2], seed=0, stopping_strategy="all_exhausted")
    source = describe(stream.map(pack, batched=True, batch_size=20).shuffle(buffer_size=80) if is_packed else stream)
    reader = open_reader(source)
    read = list(islice(batches(reader, whole_shards(source, 0), whole_shards(source, 1)), 200))
    share = sum(number >= 1000 for batch in read for number in batch.inputs) / 2000
    assert share == pytest.approx(0.6 / 1.4 if is_packed else 0.2, abs=0.01)


@pytest.mark.parametrize("shuffles_first", [False, True])
def test_rows_in_shuffle_buffers_do_not_count_against_a_weight(shuffles_first):
    def long_file(files):
        yield from ({"id": number} for number in range(1000, 3000))

    def shuffle(stream):
        return stream.shuffle(seed=0, buffer_size=400)

    def preprocess(stream):
        return stream.map(lambda batch: batch, batched=True, batch_size=10)

    stream = datasets.interleave_datasets([generated(), generated(long_file, [0])], [0.3, 0.7], seed=0)
    source = describe(preprocess(shuffle(stream)) if shuffles_first else shuffle(preprocess(stream)))
    read = islice(batches(open_reader(source), whole_shards(source, 0), whole_shards(source, 1)), 40)
    assert sum(number >= 1000 for batch in read for number in batch.inputs) / 400 == pytest.approx(0.7, abs=0.02)


def test_keys_survive_moving_removing_and_adding_files(tmp_path):
    before = describe(load(write(tmp_path / "here"))).split.components[0].shards
    after = describe(load(write(tmp_path / "there", range(1, 9))).shuffle(seed=3)).split.components[0].shards
    assert sorted(before[key].label[-7:] for key in before.keys() & after.keys()) == [f"{n}.jsonl" for n in range(1, 6)]


@pytest.mark.parametrize("name", ["3.jsonl", "3.jsonl.gz"])
def test_corrupt_file_is_named_and_the_others_are_read(tmp_path, name):
    directory = write(tmp_path / "data", [0, 1, 2, 4, 5])
    (directory / name).write_bytes(gzip.compress(b'{"id": 1}\n' * 99)[:30] if "gz" in name else b'{"id": 12\0\0')
    reader, found = first_epoch(load(directory))
    assert sorted(found.values()) == [number for number in EVERY_ID if number // NUM_ROWS != 3]
    assert {(failure.file, failure.offset) for failure in reader.failed} == {(str(directory / name), 0)}


@pytest.mark.parametrize("batched", [False, True])
def test_row_that_a_map_rejects_costs_only_that_row(batched):
    def check(example):
        if 123 in (example["id"] if batched else [example["id"]]):
            raise ValueError("bad row")
        return example

    reader, found = first_epoch(generated().map(check, batched=batched))
    assert sorted(found.values()) == [number for number in EVERY_ID if number != 123]
    first = [one for one in reader.rows if one.position < NUM_FILES * FILE_SIZE]
    assert [(one.num_bad, one.error) for one in first if one.num_bad] == [(1, "ValueError: bad row")]
    assert not reader.failed


@pytest.mark.parametrize(("function", "error"), [(lambda row: row["text"], KeyError), (lambda row: False, ConfigError)])
def test_script_that_yields_nothing_is_not_blamed_on_the_data(function, error):
    source = describe(generated().filter(function))
    reader = open_reader(source)
    with pytest.raises(error):
        next(batches(reader, whole_shards(source, 0)))
    assert reader.failed == reader.rows == reader.ended == []


@pytest.mark.parametrize(("failing_id", "num_errors"), [(20, 3), (250, 3), (250, 99)])
def test_read_error_is_retried_and_never_blamed_on_the_data(tmp_path, monkeypatch, failing_id, num_errors):
    def flaky(files):
        for row in rows(files):
            if row["id"] == failing_id and len(list(tmp_path.iterdir())) < num_errors:
                (tmp_path / str(len(list(tmp_path.iterdir())))).touch()
                raise OSError(errno.EIO, "Input/output error")
            yield row

    monkeypatch.setattr(read_errors, "RETRY_SECONDS", (0,) * 5)
    if num_errors > 5:
        with pytest.raises(ConnectionError, match="Cannot read shard 2 after 6 attempts"):
            first_epoch(generated(flaky))
    else:
        reader, found = first_epoch(generated(flaky))
        assert (sorted(found.values()), reader.failed) == (EVERY_ID, [])


def test_failing_collation_names_its_positions():
    source = describe(generated(), collate=lambda examples: 1 / 0)
    reader = open_reader(source)
    reader.add(Lease(0, keys(source)[0], 0, ((5, FILE_SIZE),), base=FILE_SIZE, reader=0))
    with pytest.raises(ZeroDivisionError):
        reader.next_batch()
    assert reader.loading == ((FILE_SIZE + 5, FILE_SIZE + 15),)


def like_grpo(batch):
    return {"id": 3 * [number for number in batch["id"] for _ in range(5)]}


UNSPLITTABLE = {
    "take": lambda: generated().take(300),
    "skip after shuffle": lambda: generated().shuffle(seed=0).skip(10),
    "with_indices": lambda: generated().map(lambda row, index: row, with_indices=True),
    "a single shard": lambda: generated(files=[0]),
    "fewer than 8 rows": lambda: datasets.Dataset.from_dict({"id": range(20)}).to_iterable_dataset(10),
    "stay together": lambda: generated().map(like_grpo, batched=True, batch_size=2),
}


@pytest.mark.parametrize("reason", UNSPLITTABLE)
def test_other_streams_are_read_sequentially_with_one_notice(reason, caplog):
    source = describe(UNSPLITTABLE[reason]())
    assert source.spec.shards is None
    StreamReader(source, DataPlan(source.spec))
    assert [reason in message for message in caplog.messages if "whole training stream" in message] == [True]
    assert (source.spec.num_copies, source.spec.block_size) == ((15, 30) if reason == "stay together" else (1, 0))


class Shuffled(torch.utils.data.IterableDataset):
    def __iter__(self):
        return randomly_ordered([0])


class Sampled(torch.utils.data.IterableDataset):
    def __iter__(self):
        return ({"id": random.randrange(1000)} for _ in count())


def read_sequentially(source, plan, *spans):
    reader, read = StreamReader(source, plan), []
    reader.queue.extend(spans)
    while reader.queue:
        read += [number for batch in reader.batches() for number in batch.inputs]
    return reader, read


@pytest.mark.parametrize("make", [Shuffled, lambda: generated(randomly_ordered, [0])])
def test_order_from_the_global_generators_is_the_same_on_all_learners(make):
    plan, read, checks = DataPlan(describe(make()).spec), Counter(), []
    for learner_id, spans in enumerate([[(0, 50), (150, 200)], [(50, 150)]]):
        random.seed(learner_id)
        reader, numbers = read_sequentially(describe(make()), plan, *spans)
        read.update(numbers)
        checks.append(set(reader.checks))
    assert read == dict.fromkeys(range(NUM_ROWS), 2)
    assert set() < checks[1] <= checks[0]


def test_random_sampler_keeps_its_own_draws():
    with pytest.raises(NotDistributableError):
        describe(Sampled())


def test_checks_differ_if_streams_diverge_after_their_first_examples():
    streams = [generated(files=[0]), generated(files=[0]).filter(lambda row: row["id"] != 40)]
    sources = list(map(describe, streams))
    assert sources[0].spec.dataset == sources[1].spec.dataset
    first, second = (read_sequentially(one, DataPlan(one.spec), (70, 80))[0].checks for one in sources)
    assert [check.key for check in first] == [check.key for check in second]
    assert sum(check.weight for check in set(second) - set(first)) == CONCLUSIVE


def is_found_to_read_other_examples(earlier_checks, checks):
    data, reader = DatasetState(DataSpec("", "stream", None, 1)), Reader("", "", 1, [])
    data.compare(reader, earlier_checks)
    data.compare(reader, checks)
    return reader.reads_other_examples


@pytest.mark.parametrize(
    ("edit", "is_proven"),
    [
        (lambda stream: stream.filter(lambda row: row["id"] != 90), True),
        (lambda stream: stream.map(lambda row: {"id": row["id"] + 1}), False),
        (lambda stream: stream.map(lambda row: {"share": 1 / (row["id"] - 90)}), False),
    ],
    ids=["other rows", "other content", "bad row"],
)
def test_another_length_proves_that_a_file_has_other_examples(edit, is_proven):
    stream = generated(files=[0, 1])
    earlier, later = (first_epoch(one)[0].checks for one in (stream, edit(stream)))
    assert is_found_to_read_other_examples(earlier, later) == is_proven


def checks_of_partly_read_file(*, kind="rows", dropped=(7,), added=0, batch_size=10):
    stream = datasets.Dataset.from_dict({"id": range(4000)}).to_iterable_dataset(2)
    if kind == "tables":
        stream = stream.with_format("arrow")
    if kind == "bad row":
        stream = stream.filter(lambda row: 1 / (row["id"] % 2000 - 3))
    if kind == "rows":
        stream = stream.filter(lambda row: row["id"] % 2000 not in dropped)
    else:
        stream = stream.filter(lambda rows: ~np.isin(np.array(rows["id"]) % 2000, dropped), batched=True, batch_size=50)
    stream = stream.with_format(None).map(
        lambda rows: {"id": [number + added for number in rows["id"]]}, batched=True, batch_size=batch_size
    )
    split, findings = SplitStream(stream), Findings()
    for key in split.components[0].shards:
        file = OpenFile(split, Lease(0, key, 0, ((550, 600),)), 0, findings)
        assert len(list(iter(file.next_example, None))) == 50
    return findings.checks


@pytest.mark.parametrize("kind", ["rows", "batches", "tables", "bad row"])
def test_filter_that_differs_after_the_first_rows_is_found_before_the_file_ends(kind):
    earlier, later = (checks_of_partly_read_file(kind=kind, dropped=dropped) for dropped in [(7,), (7, 400)])
    assert is_found_to_read_other_examples(earlier, later)


@pytest.mark.parametrize("edit", [{"added": 1}, {"batch_size": 1000}], ids=["other content", "reads further ahead"])
def test_edit_that_keeps_the_rows_in_place_is_not_taken_for_other_examples(edit):
    earlier, later = (checks_of_partly_read_file(dropped=(7, 700), **options) for options in [{}, edit])
    assert earlier != later
    assert not is_found_to_read_other_examples(earlier, later)


@pytest.mark.parametrize("value", ["true", None])
def test_only_workers_may_start_the_threads_of_a_tokenizer(monkeypatch, value):
    name, in_this_process = "TOKENIZERS_PARALLELISM", set()

    def tokenize(row):
        in_this_process.add(os.environ.get(name))
        return {"setting": os.environ.get(name)}

    def collate(examples):
        in_this_process.add(os.environ.get(name))
        return [example["setting"] for example in examples]

    monkeypatch.delenv(name, raising=False)
    if value:
        monkeypatch.setenv(name, value)
    source = describe(
        generated(files=[0]).map(tokenize), collate=collate, num_workers=1, multiprocessing_context="fork"
    )
    reader, in_worker = read_sequentially(source, DataPlan(source.spec), (0, 10))
    reader.close()
    assert (in_this_process, set(in_worker), os.environ.get(name)) == ({"false"}, {value}, value)


def test_inspection_leaves_a_parquet_stream_unchanged(tmp_path):
    for file in range(2):
        datasets.Dataset.from_list(list(rows([file]))).to_parquet(tmp_path / f"{file}.parquet")
    pattern = str(tmp_path / "*.parquet")
    stream = datasets.load_dataset("parquet", data_files=pattern, split="train", streaming=True, cache_dir=tmp_path)
    pipeline = stream._ex_iterable
    assert describe(stream).split is not None
    assert stream._ex_iterable is pipeline


def test_long_skip_shows_its_progress(monkeypatch, caplog):
    monkeypatch.setattr("hf_diloco.data.readers.sequential._REPORT_SKIPPING_SECONDS", 0)
    source = describe(generated(files=[0]))
    read_sequentially(source, DataPlan(source.spec), (30, 40))
    assert "Skipping to the run's position: 12 of 30 examples" in caplog.text


@pytest.mark.skipif(not hasattr(datasets.IterableDataset, "reshard"), reason="an older Datasets keeps its own reader")
@pytest.mark.parametrize(("group_size", "filters"), [(10, None), (400, None), (10, [("id", ">=", 0)])])
def test_remote_parquet_file_is_fetched_once(tmp_path, monkeypatch, group_size, filters):
    path, sizes = tmp_path / "0.parquet", []

    class Store(fsspec.AbstractFileSystem):
        cachable = False

        def info(self, name):
            return {"size": path.stat().st_size}

        def cat_file(self, name, start, end):
            sizes.append(min(end, path.stat().st_size) - start)
            return path.read_bytes()[start:end]

    noise = {name: [random.Random(row).randbytes(2000) for row in range(400)] for name in "ab"}
    table = pa.table({"id": range(400), **noise})
    pq.write_table(table, path, group_size, use_dictionary=False, write_statistics=["id"])
    options = {"split": "train", "streaming": True, "filters": filters, "cache_dir": tmp_path}
    stream = datasets.load_dataset("parquet", data_files=str(path), **options)
    monkeypatch.setattr(parquet, "open_binary", lambda builder, name: Store().open(name))
    monkeypatch.setattr(parquet, "_BUFFER_BYTES", 200_000)
    assert list(parquet.with_reads_on_demand(stream)) == table.to_pylist()
    assert sum(sizes) < 1.2 * path.stat().st_size
    assert max(sizes) < path.stat().st_size * 0.6
    assert len(sizes) < 20
