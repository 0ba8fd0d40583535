"""Tests the functions of release 0.4.0 through the import paths that they had."""

import random

import pytest
from hf_diloco.syncer.disk import rollback
from support.stored_runs import unpack
from torch.utils.data import IterableDataset

from hf_diloco.core import data_bookmark
from hf_diloco.data import fingerprint, sharding
from hf_diloco.data.partition.iterables import IterablePartition
from hf_diloco.storage.run_directory import RunDirectory
from hf_diloco.storage.saved_run import latest_run

pytestmark = [pytest.mark.fast, pytest.mark.filterwarnings("ignore:hf_diloco.* is deprecated")]


class Stream(IterableDataset):
    def __init__(self, items):
        self.items = items

    def __iter__(self):
        return iter(self.items)


class RandomStream(IterableDataset):
    def __iter__(self):
        return (random.randrange(1 << 30) for _ in range(50))


def test_fingerprints_identify_reproducible_data():
    assert fingerprint.table_fingerprints([1, 2]).current == fingerprint.table_fingerprint([1, 2])
    first, same, other = (fingerprint.stream_fingerprint(Stream(items)) for items in ([1, 2], [1, 2], [1, 3]))
    assert first == same != other
    assert fingerprint.stream_fingerprints(RandomStream()) is None


def test_one_shot_stream_is_recognized_inside_a_partition_and_not_consumed():
    stream = Stream(iter([1, 2]))
    partition = IterablePartition(stream, 2, 0, None)
    assert sharding.unsharded(partition) is stream
    assert fingerprint.is_one_shot(partition)
    assert fingerprint.stream_fingerprint(partition) is None
    assert list(stream) == [1, 2]


def test_bookmark_holds_the_trained_examples(tmp_path):
    saved = latest_run(RunDirectory(unpack("b0a7560", "stream-interrupted", tmp_path)))
    (data,) = saved.facts.data.datasets.values()
    restored = data_bookmark.read_bookmark(data_bookmark.write_bookmark(data), data.spec)
    assert list(restored.trained) == list(data.trained) != []


def test_pending_rollback_reads_the_marker(tmp_path):
    directory = RunDirectory(tmp_path)
    assert rollback.pending_rollback(directory) is None
    (tmp_path / "pending-rollback").write_text("41")
    assert rollback.pending_rollback(directory) == 41
