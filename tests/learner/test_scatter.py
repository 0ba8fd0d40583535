"""Tests that each update is sent over the network only once per node.

Ranks are simulated with threads, and nodes with separate directories.
"""

import datetime
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from support.children import DEADLINE_SECONDS

from hf_diloco.learner.ranks import node_memory, scatter

pytestmark = pytest.mark.fast

SIZE = 100
WHOLE = [[(0, SIZE)]] * 4
SHARDED = [[(0, 20)], [(20, 30), (70, 90)], [(25, 60)], []]


class CountingGroup:
    """A gloo group that counts the fp32 values sent to each rank."""

    def __init__(self, store, rank, sent):
        self._group = dist.ProcessGroupGloo(store, rank, 4, datetime.timedelta(seconds=DEADLINE_SECONDS))
        self._sent = sent

    def __getattr__(self, name):
        return getattr(self._group, name)

    def send(self, tensors, rank, tag):
        if tensors[0].is_floating_point():
            self._sent[rank] += tensors[0].numel()
        return self._group.send(tensors, rank, tag)


@pytest.mark.parametrize(
    ("nodes", "spans", "expected"),
    [
        ("aaaa", WHOLE, {}),
        ("aaaa", SHARDED, {}),
        ("aabb", WHOLE, {2: SIZE}),
        ("abba", SHARDED, {1: 60}),
        ("abcd", SHARDED, {1: 30, 2: 35}),
        ("a-a-", WHOLE, {1: SIZE, 3: SIZE}),  # "-" has no shared memory
        ("-aaa", WHOLE, {1: SIZE}),
    ],
)
def test_update_is_sent_once_per_node(nodes, spans, expected, monkeypatch, tmp_path, caplog):
    local = threading.local()
    original = node_memory._map
    monkeypatch.setattr(node_memory, "_map", lambda path, size: original(local.directory / path.name, size))
    monkeypatch.setattr(scatter, "_WINDOW_SIZE", 16)
    for node in set(nodes) - {"-"}:
        (tmp_path / node).mkdir()
    store = dist.HashStore()
    sent = Counter()
    updates = [torch.arange(float(SIZE)) + 1000 * number for number in range(3)]

    def run(rank):
        local.directory = tmp_path / nodes[rank]
        ranks = scatter.Scatter(CountingGroup(store, rank, sent), [SIZE], [[own] for own in spans])
        buffers = [torch.empty(ranks.num_values(0, rank)) if rank else update for update in updates]
        for transfer in [ranks.start(0, buffer) for buffer in buffers]:
            transfer.wait()
        return [buffer.tolist() for buffer in buffers], ranks  # keeps the group open for the other ranks

    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(run, range(4)))
    for (received, _), own in zip(results[1:], spans[1:], strict=True):
        assert received == [[value for span in own for value in update[slice(*span)].tolist()] for update in updates]
    assert sent == {rank: count * len(updates) for rank, count in expected.items()}
    assert caplog.text.count("its own copy of each update") == nodes.count("-")


def test_shared_memory_leaves_no_file(monkeypatch, tmp_path):
    monkeypatch.setattr(node_memory, "_DIRECTORY", tmp_path)
    store = dist.HashStore()
    with ThreadPoolExecutor(4) as pool:
        groups = list(pool.map(lambda rank: CountingGroup(store, rank, Counter()), range(4)))
        memories = list(pool.map(lambda group: node_memory.share_node_memory(group, 8), groups))
    memories[0].buffer.fill_(7)
    assert [(memory.heads, memory.buffer.tolist()) for memory in memories] == [([0] * 4, [7] * 8)] * 4
    assert not list(tmp_path.iterdir())
