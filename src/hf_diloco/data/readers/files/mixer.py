"""Builds batches from several shards at a time, in the main process or in one DataLoader worker."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import fsspec.asyn
from torch.utils.data import Dataset, get_worker_info
from torch.utils.data._utils.pin_memory import pin_memory

from hf_diloco.core.data_records import ShardLease
from hf_diloco.data.readers.files.open_file import Example, Findings, OpenShard
from hf_diloco.data.readers.files.split_stream import SplitStream
from hf_diloco.errors import ConfigError

_MAX_INITIAL_FAILURES = 16  # shards that may fail before the first example, until the script is blamed instead

Reads = tuple[tuple[ShardLease, int, int], ...]  # leases, each with the start and stop of a range of offsets


@dataclass
class Mixed:
    """The answer of a mixer to one request. It has no ``reads`` if the mixer needs another lease to fill a batch."""

    findings: Findings
    num_wanted: list[int]  # for each component, the total number of leases that the mixer wants to have received
    reads: Reads = ()
    epoch: int = 0
    inputs: Any = None
    uncollated: list[Any] | None = None  # if collation raised; the main process repeats it to raise the same error

    def pin_memory(self) -> Mixed:
        """Pin only the inputs. The DataLoader calls this."""
        return replace(self, inputs=pin_memory(self.inputs))  # type: ignore[no-untyped-call]


@dataclass
class _Component:
    weight: float
    waiting: list[ShardLease] = field(default_factory=list)
    shards: deque[OpenShard] = field(default_factory=deque)  # in the order of their turns
    num_finished: int = 0
    num_rows: float = 0.0
    epoch: int = -1


class ShardMixer(Dataset[Mixed]):
    """Takes examples from its open shards in turn. Indexing it with new leases returns the next batch.

    It is a map-style dataset so that a ``DataLoader`` runs it in workers, each of which keeps its own copy.

    Args:
        stream: The training stream.
        seed: The run's seed.
        batch_size: Examples per batch.
        collate: Turns a list of examples into a batch.
        max_open: The number of shards to mix.
        batches_per_opening: Batches after which one more shard is opened, up to ``max_open``. Opening them gradually
            keeps a restart short, and keeps shards of equal length from ending together.
    """

    def __init__(
        self,
        stream: SplitStream,
        *,
        seed: int,
        batch_size: int,
        collate: Callable[[list[Any]], Any],
        max_open: int,
        batches_per_opening: int,
    ) -> None:
        self._stream = stream
        self._seed = seed
        self._batch_size = batch_size
        self._collate = collate
        self._max_open = max(max_open // len(stream.components), 1)
        self._batches_per_opening = batches_per_opening
        self._components = [_Component(component.weight) for component in stream.components]
        self._findings = Findings()
        self._batch: list[tuple[ShardLease, Example]] = []
        self._epoch = self._num_batches = self._num_requests = 0

    def __getitem__(self, leases: Sequence[ShardLease]) -> Mixed:
        if not self._num_requests and get_worker_info() is not None:
            fsspec.asyn.reset_lock()  # as datasets does: the event loop of the parent does not survive a fork
        self._num_requests += 1
        for lease in leases:
            component = self._components[lease.component]
            component.waiting.append(lease)
            component.epoch = lease.epoch if component.epoch < 0 else component.epoch
        while len(self._batch) < self._batch_size and self._add_example():
            pass
        # Until some data has been read, errors may be the script's fault and must not be recorded against the data.
        findings = self._findings.take() if self._has_read else Findings()
        num_wanted = [component.num_finished + self._num_open + 1 for component in self._components]
        if len(self._batch) < self._batch_size:
            return Mixed(findings, num_wanted)
        batch, self._batch = self._batch, []
        self._num_batches += 1
        mixed = Mixed(findings, num_wanted, _reads(batch), self._epoch)
        examples = [example.value for _, example in batch]
        try:
            return replace(mixed, inputs=self._collate(examples))
        except Exception:
            return replace(mixed, uncollated=examples)

    @property
    def _has_read(self) -> bool:
        return bool(self._num_batches or self._batch)

    @property
    def _num_open(self) -> int:
        return min(1 + self._num_batches // self._batches_per_opening, self._max_open)

    def _add_example(self) -> bool:
        """Add an example of the component that is furthest behind its weight. Return False if it needs a lease."""
        component = min(self._components, key=lambda one: one.num_rows / one.weight)
        while True:
            self._open_shards(component)
            if not component.shards:
                return False
            shard = component.shards.popleft()
            if (example := shard.next_example()) is not None:
                break
            component.num_finished += 1
            if not self._has_read:
                self._check_readable(shard)
        component.shards.append(shard)
        component.num_rows += example.num_rows
        component.epoch = max(component.epoch, shard.lease.epoch)
        if not self._batch:
            self._epoch = (max if self._stream.ends_with_first else min)(one.epoch for one in self._components)
        self._batch.append((shard.lease, example))
        return True

    def _open_shards(self, component: _Component) -> None:
        """Open waiting shards, but none of a later epoch while one of an earlier epoch is unfinished."""
        while component.waiting and len(component.shards) < self._num_open:
            lease = min(component.waiting, key=lambda one: one.epoch)
            if any(shard.lease.epoch < lease.epoch for shard in component.shards):
                return
            component.waiting.remove(lease)
            component.shards.append(OpenShard(self._stream, lease, self._seed, self._findings))

    def _check_readable(self, shard: OpenShard) -> None:
        if shard.error is not None and len(self._findings.failed) >= _MAX_INITIAL_FAILURES:
            raise shard.error
        num_shards = sum(len(component.shards) for component in self._stream.components)
        if sum(component.num_finished for component in self._components) > num_shards + _MAX_INITIAL_FAILURES:
            errors = self._findings.failed + self._findings.skipped
            raise ConfigError(
                "No shard of the training stream yields an example. Check its files and any filter() or map()."
                + (f" The first error was {errors[0].error}" if errors else "")
            )


def _reads(batch: Sequence[tuple[ShardLease, Example]]) -> Reads:
    spans: dict[ShardLease, list[list[int]]] = {}
    for lease, example in batch:
        own = spans.setdefault(lease, [])
        if own and own[-1][1] == example.offset:
            own[-1][1] += 1
        else:
            own.append([example.offset, example.offset + 1])
    return tuple((lease, start, stop) for lease, own in spans.items() for start, stop in own)
