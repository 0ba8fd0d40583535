"""Builds batches from several files at a time, in the main process or in one DataLoader worker.

The script's `shuffle`, `map` and `filter` calls run on each file separately, and each file gets an eighth of the
shuffle buffer. If a reader fails, another one preprocesses the file again up to where the first one stopped, and
continues there.
"""

from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any

import fsspec.asyn
from torch.utils.data import Dataset, get_worker_info
from torch.utils.data._utils.pin_memory import pin_memory

from hf_diloco.core.spans import Span
from hf_diloco.data.readers.files.open_file import Example, Findings, OpenFile
from hf_diloco.data.readers.files.split_stream import SplitStream
from hf_diloco.data.readers.files.windows import Windows
from hf_diloco.errors import ConfigError
from hf_diloco.protocol.data_records import DataPlan, FileEnd, Lease

_MAX_INITIAL_FAILURES = 16  # files that may fail before the first example, until the script is blamed instead

Place = tuple[Lease, int]  # of an example, with its offset


@dataclass
class Delivery:
    """The changes to a mixer's leases since its last batch, and whether it should collate the next one."""

    leases: list[Lease] = field(default_factory=list)
    revoked: list[Span] = field(default_factory=list)
    collates: bool = True


@dataclass
class Mixed:
    """The answer of a mixer to one request. It has no ``places`` if it needs another lease to fill a batch."""

    findings: Findings
    num_wanted: list[int]  # for each component, the total number of leases that the mixer wants to have received
    ends: tuple[FileEnd, ...]
    places: tuple[Place, ...] = ()
    epoch: int = 0
    inputs: Any = None
    uncollated: list[Any] | None = None  # also if collation raised; the main process repeats it for the same error

    def pin_memory(self) -> Mixed:
        """Pin only the inputs. The DataLoader calls this."""
        return replace(self, inputs=pin_memory(self.inputs))  # type: ignore[no-untyped-call]


@dataclass
class _Component:
    weight: float
    leases: Windows
    num_finished: int = 0
    num_rows: float = 0.0
    epoch: int = -1


class FileMixer(Dataset[Mixed]):
    """Takes examples from its open files in turn. Indexing it with a ``Delivery`` returns the next batch.

    It is a map-style dataset so that a ``DataLoader`` runs it in workers, each of which keeps its own copy.

    Args:
        stream: The training stream.
        plan: Gives the run's seed and the number of files to mix.
        batch_size: Examples per batch.
        collate: Turns a list of examples into a batch.
        batches_per_opening: Batches after which one more file is opened. Opening them gradually
            keeps a restart short, and keeps files of equal length from ending together.
    """

    def __init__(
        self,
        stream: SplitStream,
        *,
        plan: DataPlan,
        batch_size: int,
        collate: Callable[[list[Any]], Any],
        batches_per_opening: int,
    ) -> None:
        self._stream = stream
        self._seed = plan.spec.seed
        self._batch_size = batch_size
        self._collate = collate
        self._max_open = max(plan.num_open_shards // len(stream.components), 1)
        self._batches_per_opening = batches_per_opening
        self._findings = Findings()
        self._ends: list[FileEnd] = []
        self._components = [
            _Component(component.weight, Windows(self._open, self._findings, self._ends))
            for component in stream.components
        ]
        self._batch: list[tuple[Lease, Example]] = []
        self._epoch = self._num_batches = self._num_requests = 0

    def __getitem__(self, delivery: Delivery) -> Mixed:
        if not self._num_requests and get_worker_info() is not None:
            fsspec.asyn.reset_lock()  # as datasets does: the event loop of the parent does not survive a fork
        self._num_requests += 1
        for component in self._components:
            component.leases.revoke(tuple(delivery.revoked))
        for lease in delivery.leases:
            component = self._components[lease.component]
            component.leases.add(lease)
            component.epoch = lease.epoch if component.epoch < 0 else component.epoch
        while len(self._batch) < self._batch_size and self._add_example():
            pass
        # Until some data has been read, errors may be the script's fault and must not be recorded against the data.
        findings = self._findings.take() if self._has_read else Findings()
        num_wanted = [component.leases.num_wanted for component in self._components]
        ends = tuple(self._ends)
        self._ends.clear()
        if len(self._batch) < self._batch_size:
            return Mixed(findings, num_wanted, ends)
        batch, self._batch = self._batch, []
        self._num_batches += 1
        places = tuple((lease, example.offset) for lease, example in batch)
        mixed = Mixed(findings, num_wanted, ends, places, self._epoch)
        examples = [example.value for _, example in batch]
        if not delivery.collates:
            return replace(mixed, uncollated=examples)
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
            if (taken := component.leases.take(self._num_open)) is None:
                return False
            shard, example = taken
            if example is not None:
                break
            component.num_finished += 1
            if not self._has_read:
                self._check_readable(shard)
        component.num_rows += example.num_rows
        component.epoch = max(component.epoch, shard.lease.epoch)
        if not self._batch:
            self._epoch = (max if self._stream.ends_with_first else min)(one.epoch for one in self._components)
        self._batch.append((shard.lease, example))
        return True

    def _open(self, lease: Lease) -> OpenFile:
        return OpenFile(self._stream, lease, self._seed, self._findings)

    def _check_readable(self, shard: OpenFile) -> None:
        if shard.error is not None and len(self._findings.failed) >= _MAX_INITIAL_FAILURES:
            raise shard.error
        num_shards = sum(len(component.shards) for component in self._stream.components)
        num_finished = sum(component.num_finished for component in self._components)
        has_examples = any(length for _, length in self._findings.ended)  # they were leased to other readers
        if num_finished > num_shards + _MAX_INITIAL_FAILURES and not has_examples:
            errors = [failure.error for failure in self._findings.failed]
            errors += [count.error for count in self._findings.rows if count.num_bad]
            raise ConfigError(
                "No shard of the training stream yields an example. Check its files and any filter() or map()."
                + (f" The first error was {errors[0]}" if errors else "")
            )
