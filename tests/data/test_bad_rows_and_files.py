"""Tests for reading single files with bad rows, failing stores and large row groups."""

import errno
import io
import os
import socket

import datasets
import fsspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch
from fsspec.implementations.memory import MemoryFileSystem
from huggingface_hub.utils import httpx
from torch._utils import ExceptionWrapper

from hf_diloco.data.readers import read_errors
from hf_diloco.data.readers.files import parquet
from hf_diloco.data.readers.files.open_file import Findings, OpenFile
from hf_diloco.data.readers.files.split_stream import SplitStream
from hf_diloco.data.readers.read_errors import Cause, cause_of
from hf_diloco.learner.data.feed import is_blameless
from hf_diloco.protocol.data_records import FILE_SIZE, Lease

pytestmark = pytest.mark.fast


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return a function that writes columns to a Parquet file and streams it."""

    def load(columns, /, protocol="", row_group_size=40, **options):
        path = f"{protocol}{tmp_path}/0.parquet"
        with fsspec.open(path, "wb") as file:
            pq.write_table(pa.table(columns), file, row_group_size=row_group_size, write_batch_size=10)
        options |= {"split": "train", "streaming": True, "cache_dir": tmp_path}
        return datasets.load_dataset("parquet", data_files=path, **options)

    monkeypatch.setattr(read_errors, "RETRY_SECONDS", (0, 0))
    return load


def open_files(stream, findings, span=(0, FILE_SIZE)):
    split = SplitStream(stream)
    return [OpenFile(split, Lease(0, key, 0, (span,)), 0, findings) for key in split.components[0].shards]


def read(stream, span=(0, FILE_SIZE)):
    findings = Findings()
    files = open_files(stream, findings, span)
    return [example.value for file in files for example in iter(file.next_example, None)], findings


def totals(findings):
    return sum(count.num_rows for count in findings.rows), sum(count.num_bad for count in findings.rows)


def lengths(batch):
    return {"size": [len(text) for text in batch["text"]]}


TEXTS = {"text": [None if row % 3 == 2 else "text" for row in range(120)]}
TEXT_PIPELINES = {
    "map": lambda stream: stream.map(lambda row: {"size": len(row["text"])}),
    "filter": lambda stream: stream.filter(lambda row: len(row["text"]) > 0),
    "second map": lambda stream: stream.map(dict).shuffle(buffer_size=80).map(lengths, batched=True, batch_size=25),
    "resharded": lambda stream: stream.reshard().map(lengths, batched=True),
}


@pytest.mark.parametrize("name", TEXT_PIPELINES)
def test_every_bad_row_is_counted(load, name):
    examples, findings = read(TEXT_PIPELINES[name](load(TEXTS)))
    assert (len(examples), totals(findings)) == (80, (120, 40))


def test_counts_do_not_depend_on_how_a_file_is_divided(load):
    stream = TEXT_PIPELINES["second map"](load(TEXTS))
    assert read(stream, (0, 31))[1].rows + read(stream, (31, FILE_SIZE))[1].rows == read(stream)[1].rows


IMAGE_PIPELINES = {
    "plain": lambda stream: stream,
    "tensors": lambda stream: stream.shuffle(seed=0).with_format("numpy"),
    "map": lambda stream: stream.map(dict),
    "batched map": lambda stream: stream.map(dict, batched=True),
    "filter": lambda stream: stream.filter(lambda row: row["image"].width),
}


@pytest.mark.long  # needs Pillow
@pytest.mark.parametrize("name", IMAGE_PIPELINES)
def test_image_that_cannot_be_decoded_or_found_costs_one_row(load, tmp_path, name):
    from PIL import Image

    Image.new("RGB", (8, 8)).save(buffer := io.BytesIO(), "png")
    images = [{"bytes": buffer.getvalue(), "path": None}] * 12
    images[3], images[7] = {"bytes": b"broken", "path": None}, {"bytes": None, "path": str(tmp_path / "absent.png")}
    features = datasets.Features(id=datasets.Value("int64"), image=datasets.Image())
    examples, findings = read(IMAGE_PIPELINES[name](load({"id": range(12), "image": images}, features=features)))
    assert sorted(example["id"] for example in examples) == [0, 1, 2, 4, 5, 6, 8, 9, 10, 11]
    assert {example["image"].size for example in examples} == {8 * 8 * 3 if name == "tensors" else (8, 8)}
    assert (totals(findings), findings.failed) == ((12, 2), [])


def test_missing_volume_is_not_blamed_on_the_rows_that_name_it(load, tmp_path):
    with pytest.raises(ConnectionError, match="FileNotFoundError"):
        read(load(TEXTS).map(lambda row: (tmp_path / "absent").read_text()))


def status_error(code):
    return httpx.HTTPStatusError("failed", request=None, response=httpx.Response(code))


def from_worker(error):
    with pytest.raises(type(error)) as caught:
        ExceptionWrapper((type(error), error, None)).reraise()
    return caught.value


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (ValueError("no text"), Cause.DATA),
        (OSError("Corrupt snappy compressed data."), Cause.DATA),
        (from_worker(OSError("image file is truncated")), Cause.DATA),
        (FileNotFoundError("cat.png"), Cause.MISSING),
        (status_error(404), Cause.MISSING),
        (MemoryError(), Cause.MEMORY),
        (status_error(503), Cause.ENVIRONMENT),
        (httpx.RemoteProtocolError("disconnected"), Cause.ENVIRONMENT),
        (OSError("Forbidden: b/corpus/o/1.parquet"), Cause.ENVIRONMENT),
        (OSError(errno.ENETUNREACH, "Network is unreachable"), Cause.ENVIRONMENT),
        (from_worker(OSError(errno.ESTALE, "Stale file handle")), Cause.ENVIRONMENT),
        (socket.gaierror(-3, "Temporary failure in name resolution"), Cause.ENVIRONMENT),
    ],
)
def test_errors_are_classified_by_their_cause(error, cause):
    wrapped = RuntimeError("could not load the example")
    wrapped.__cause__ = error
    assert cause_of(error) is cause_of(wrapped) is cause
    assert is_blameless(error) == (cause is Cause.ENVIRONMENT)


def test_lack_of_memory_in_a_map_drops_no_row(load):
    with pytest.raises(ConnectionError, match="after 3 attempts"):
        read(load({"id": range(9)}).map(lambda row: torch.empty(1 << 58) if row["id"] == 5 else row))


def test_store_that_refuses_with_an_unknown_error_is_retried(load, monkeypatch):
    stream = load(TEXTS, protocol="memory://")
    monkeypatch.setattr(MemoryFileSystem, "_open", lambda *_, **__: int("Bad Request"))
    with pytest.raises(ConnectionError, match="Bad Request"):
        read(stream)


@pytest.mark.parametrize(("on_bad_files", "num_failed"), [("error", 1), ("skip", 0)])
def test_corrupt_file_in_a_working_store_is_not_retried(load, tmp_path, on_bad_files, num_failed):
    stream = load(TEXTS, protocol="memory://", on_bad_files=on_bad_files)
    MemoryFileSystem().pipe(f"{tmp_path}/0.parquet", b"not Parquet")
    examples, findings = read(stream)
    assert (examples, len(findings.failed)) == ([], num_failed)


@pytest.mark.parametrize(
    "options", [{}, {"columns": ["pair", "id"]}, {"columns": ["pair"], "filters": [("id", ">", 50)]}, {"batch_size": 7}]
)
def test_parquet_rows_and_their_order_equal_those_of_datasets(load, monkeypatch, options):
    monkeypatch.setattr(parquet, "_MAX_TABLE_ROWS", 3)
    stream = load({"id": range(120), "pair": [{"a": [row], "b": None} for row in range(120)], **TEXTS}, **options)
    assert read(stream)[0] == list(stream)
    shuffled = read(stream.shuffle(buffer_size=80))[0]
    monkeypatch.setattr(parquet, "builder_of", lambda reader: None)
    assert read(stream.shuffle(buffer_size=80))[0] == shuffled


def test_parquet_row_group_is_read_only_as_far_as_needed(load, tmp_path, monkeypatch):
    sizes = []

    class Watched(io.FileIO):
        def read(self, size):
            sizes.append(size)
            return super().read(size)

    stream = load({"bytes": [os.urandom(20_000) for _ in range(500)]}, row_group_size=500)
    monkeypatch.setattr(parquet, "open_binary", lambda builder, path: Watched(path))
    monkeypatch.setattr(parquet, "_BUFFER_BYTES", 1 << 16)
    monkeypatch.setattr(datasets.config, "SLEEP_TIME_ON_THREADS_SHUTDOWN", 0)  # 5 s for each abandoned iterator
    assert open_files(stream, Findings())[0].next_example().offset == 0
    assert 0 < sum(sizes) < (tmp_path / "0.parquet").stat().st_size / 3
    sizes.clear()
    mixture = datasets.interleave_datasets([stream, stream]).shuffle(seed=0, buffer_size=4).map(dict)
    assert next(iter(parquet.with_reads_on_demand(mixture))) == next(iter(mixture))
    assert 0 < sum(sizes) < 2 * (tmp_path / "0.parquet").stat().st_size / 3
