"""Non-blocking coordination between the ranks of a learner, so that all run the same operations after each step.

Only rank 0 is connected to the syncer, so it plans the operations. After each step, all ranks start an asynchronous
``all_reduce`` of a small header with the plan and their status, and they read the result after the *next* step.
Payloads are sent in the background as soon as the ``all_reduce`` completes, because each step of delay keeps one more
fragment in memory. An operation runs once a header shows that every rank has received its payload. The training thread
starts all collectives, in the same order on all ranks, in two dedicated gloo groups.
"""

import contextlib
import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from hf_diloco.core.memory import new_buffer
from hf_diloco.errors import DiLoCoError, OtherRankError
from hf_diloco.learner.ranks.groups import new_gloo_group
from hf_diloco.learner.ranks.scatter import Background, Scatter, Spans, Transfer
from hf_diloco.protocol.learner.copy_budget import MAX_PLANNED_OPERATIONS, max_planned_operations
from hf_diloco.protocol.learner.operations import Operation, OperationKind
from hf_diloco.protocol.schedule import Schedule

_WINDOW = MAX_PLANNED_OPERATIONS  # capacity of a header
_FIELDS = 3  # per operation: kind (0: none), fragment index, outer step
_SCALARS = 4  # at the start of the header: control, steps, tokens, interrupted
_HELD = slice(_SCALARS, _SCALARS + _WINDOW)  # per pending operation, the number of ranks that received its payload
_OPERATIONS = slice(_HELD.stop, _HELD.stop + _FIELDS * _WINDOW)
# The header holds integers, so a schedule's float64 fields are reinterpreted as int64. All zeros mean no new schedule.
_SCHEDULE = slice(_OPERATIONS.stop, _OPERATIONS.stop + len(Schedule._fields))
_SIZE = _SCHEDULE.stop


class Ranks(Protocol):
    """Interface for communication between the ranks (processes) of a learner."""

    rank: int
    size: int
    lag_steps: int  # boundaries between planning an operation with a payload and executing it
    bulk: dist.ProcessGroup | None  # for payloads and shards; None with one rank
    pins_for: torch.device | None  # the accelerator for which payloads are received into pinned memory

    @property
    def num_free_slots(self) -> int:
        """The number of additional operations that can be scheduled before the queue is full."""

    @property
    def is_idle(self) -> bool:
        """Whether all planned operations have been executed."""

    def expect(self, fragment_sizes: Sequence[int], held: Sequence[Spans] | None = None) -> None:
        """Register the fragment sizes and the index ranges stored on this rank (default: all). This call blocks."""

    def agree(self, plan: Plan) -> Plan:
        """Submit this rank's plan and return the plan to execute. Must be called on all ranks after every step."""

    def share(self, content: bytes | None) -> bytes:
        """Broadcast ``content`` from rank 0 to all ranks. This call blocks."""

    def share_fragment(self, fragment_index: int, values: Tensor) -> Tensor:
        """Scatter a fragment from rank 0 and return the local shard. Non-zero ranks receive it into ``values``."""

    def barrier(self) -> None:
        """Wait for all ranks."""

    def any(self, is_true: bool) -> bool:
        """Return whether ``is_true`` is true on any rank. This call blocks."""

    def start_vote(self, flags: Sequence[bool]) -> Callable[[], list[bool]]:
        """Start to find out which flags are true on any rank, and return a function that waits for the result."""

    def close(self) -> None:
        """Destroy the process groups once all ranks have finished. Safe to call more than once."""


class OneRank:
    """The ``Ranks`` implementation for a single-process learner. Plans take effect immediately."""

    rank = 0
    size = 1
    lag_steps = 0
    bulk: dist.ProcessGroup | None = None
    num_free_slots = 1 << 30
    is_idle = True
    pins_for: torch.device | None = None

    def expect(self, fragment_sizes: Sequence[int], held: Sequence[Spans] | None = None) -> None:
        """Do nothing, because a single process stores all parameters and needs no transfers."""

    def agree(self, plan: Plan) -> Plan:
        return plan

    def share(self, content: bytes | None) -> bytes:
        assert content is not None
        return content

    def share_fragment(self, fragment_index: int, values: Tensor) -> Tensor:
        return values

    def barrier(self) -> None:
        """Do nothing, because there are no other ranks to wait for."""

    def any(self, is_true: bool) -> bool:
        return is_true

    def start_vote(self, flags: Sequence[bool]) -> Callable[[], list[bool]]:
        return lambda: list(flags)

    def close(self) -> None:
        """Do nothing, because a single process has no process groups to destroy."""


@dataclass(eq=False)
class _Pending:
    """An operation that rank 0 has announced but that has not run yet."""

    operation: Operation
    arriving: Transfer | None = None

    @property
    def is_held(self) -> bool:
        return self.arriving is None or self.arriving.is_completed()


class SeveralRanks:
    """The ``Ranks`` implementation for a multi-process learner, with separate groups for control and tensor data."""

    def __init__(self, control: dist.ProcessGroup, bulk: dist.ProcessGroup) -> None:
        self.rank = control.rank()
        self.size = control.size()
        self.bulk: dist.ProcessGroup | None = bulk
        self._control = control
        self._payloads = bulk
        self.lag_steps = 2
        self.pins_for: torch.device | None = None
        self._fragment_sizes: Sequence[int] = ()
        self._scatter: Scatter  # set by expect(), before any payload
        self._window = max_planned_operations(0)
        self._header = torch.zeros(_SIZE, dtype=torch.int64, device="cpu")  # the most recent one
        self._arriving: dist.Work | None = None
        self._announced: list[Operation] = []  # in the last header; known on rank 0 only
        self._starter: Transfer | None = None  # runs _start_announced() for the last header
        self._started: list[_Pending] = []  # its result
        self._pending: list[_Pending] = []

    @property
    def num_free_slots(self) -> int:
        return self._window - len(self._pending) - len(self._announced)

    @property
    def is_idle(self) -> bool:
        return not self._pending and not self._announced

    def expect(self, fragment_sizes: Sequence[int], held: Sequence[Spans] | None = None) -> None:
        if self._fragment_sizes == fragment_sizes:  # Transfers may be in flight, as they are not when a layout grows.
            return
        self._fragment_sizes = fragment_sizes
        spans = None
        if held is not None:
            content = json.dumps(held).encode()
            spans = [json.loads(self._broadcast(content, rank)) for rank in range(self.size)]
        with self._reporting_exits():
            self._scatter = Scatter(self._payloads, fragment_sizes, spans)
        self._window = max_planned_operations(len(fragment_sizes))

    def agree(self, plan: Plan) -> Plan:
        """Submit ``plan`` and return the plan from the previous step. Raises ``DiLoCoError`` if a rank has exited."""
        agreed = self._read()
        agreed.operations = self._executable()
        header = torch.zeros(_SIZE, dtype=torch.int64, device="cpu")
        fields = [int(plan.control), plan.steps, plan.tokens, int(plan.interrupted)]
        fields += [int(pending.is_held) for pending in self._pending]
        header[: len(fields)] = torch.tensor(fields, device="cpu")
        if plan.operations:
            assert self.rank == 0
            assert len(plan.operations) <= _WINDOW - len(self._pending)
            rows = [(int(one.kind), one.fragment_index, one.outer_step) for one in plan.operations]
            header[_HELD.stop : _HELD.stop + _FIELDS * len(rows)] = torch.tensor(rows, device="cpu").view(-1)
        if plan.schedule is not None:
            header[_SCHEDULE] = torch.tensor(plan.schedule, dtype=torch.float64, device="cpu").view(torch.int64)
        self._header = header
        self._announced = plan.operations
        self._arriving = self._control.allreduce([header])
        # Before expect(), payloads cannot be sent yet, so they start at the next boundary.
        self._starter = Background(self._start_announced, after=None) if self._fragment_sizes else None
        return agreed

    def share(self, content: bytes | None) -> bytes:
        self._join_starter()
        for pending in self._pending + self._started:  # this may be the last call, and no transfer may outlive it
            if pending.arriving is not None:
                self._wait(pending.arriving)
        return self._broadcast(content, 0)

    def _broadcast(self, content: bytes | None, source: int) -> bytes:
        size = torch.tensor([len(content or b"")], device="cpu")
        self._wait(self._payloads.broadcast(size, source))
        values = torch.empty(int(size), dtype=torch.uint8, device="cpu")
        if self.rank == source and content:
            values.copy_(torch.frombuffer(bytearray(content), dtype=torch.uint8))
        if values.numel():
            self._wait(self._payloads.broadcast(values, source))
        return bytes(values.numpy())

    def share_fragment(self, fragment_index: int, values: Tensor) -> Tensor:
        self._join_starter()  # all ranks must start their transfers in the same order
        if self.rank:
            values = values[: self._scatter.num_values(fragment_index, self.rank)]
        self._wait(self._scatter.start(fragment_index, values))
        return values

    def barrier(self) -> None:
        self.any(False)

    def any(self, is_true: bool) -> bool:
        num_true = torch.tensor([int(is_true)], device="cpu")
        self._wait(self._payloads.allreduce([num_true]))
        return int(num_true) > 0

    def start_vote(self, flags: Sequence[bool]) -> Callable[[], list[bool]]:
        counts = torch.tensor(flags, dtype=torch.int64, device="cpu")
        work = self._control.allreduce([counts])  # in the other group, it would queue behind a fragment

        def result() -> list[bool]:
            self._wait(work)
            return [count > 0 for count in counts.tolist()]

        return result

    def close(self) -> None:
        """Destroy the process groups, unless transfers are still in flight after an error."""
        if self._arriving is None or not self._arriving.is_completed():
            return
        with contextlib.suppress(DiLoCoError):  # the header failed, so nothing was started
            self._join_starter()
        if not self._pending and all(pending.is_held for pending in self._started):
            self._arriving = None
            for group in (self._control, self._payloads):
                with contextlib.suppress(ValueError):  # already destroyed with the default group
                    dist.destroy_process_group(group)

    def _read(self) -> Plan:
        """Wait for the previous step's ``all_reduce``, queue the new operations and return the reduced status."""
        if self._arriving is None:
            return Plan()
        if self._starter is None:
            self._start_announced()
        self._join_starter()
        self._pending += self._started
        self._started = []
        control, steps, tokens, interrupted = self._header[:_SCALARS].tolist()
        values = self._header[_SCHEDULE].view(torch.float64).tolist()
        schedule = Schedule(*values) if any(values) else None
        return Plan(Control(control), [], steps, tokens, interrupted > 0, schedule)

    def _start_announced(self) -> None:
        """Wait for the latest header ``all_reduce``, then start the tensor transfers for the new operations."""
        assert self._arriving is not None
        self._wait(self._arriving)
        operations = self._announced
        if self.rank:
            rows = self._header[_OPERATIONS].view(-1, _FIELDS).tolist()
            operations = [Operation(OperationKind(kind), index, outer) for kind, index, outer in rows if kind]
        self._started = [self._begin(operation) for operation in operations]

    def _join_starter(self) -> None:
        if self._starter is not None:
            self._starter.wait()

    def _begin(self, operation: Operation) -> _Pending:
        if not operation.kind.has_payload:
            return _Pending(operation)
        if self.rank:
            size = self._scatter.num_values(operation.fragment_index, self.rank)
            operation.payload = new_buffer(size, pinned_for=self.pins_for, is_inherited=False)
        assert operation.payload is not None
        return _Pending(operation, self._scatter.start(operation.fragment_index, operation.payload))

    def _executable(self) -> list[Operation]:
        """Dequeue the operations that are ready on all ranks. Operations on the same fragment stay in order."""
        num_holders = self._header[_HELD].tolist()
        now: list[Operation] = []
        later: list[_Pending] = []
        waiting: set[int] = set()
        for position, pending in enumerate(self._pending):
            operation = pending.operation
            is_held = not operation.kind.has_payload or (position < _WINDOW and num_holders[position] == self.size)
            has_turn = not later if operation.kind.concerns_all else operation.fragment_index not in waiting
            if is_held and has_turn and not any(one.operation.kind.concerns_all for one in later):
                if pending.arriving is not None:
                    self._wait(pending.arriving)
                now.append(operation)
            else:
                later.append(pending)
                waiting.add(operation.fragment_index)
        self._pending = later
        return now

    def _wait(self, work: Transfer) -> None:
        with self._reporting_exits():
            work.wait()

    @contextlib.contextmanager
    def _reporting_exits(self) -> Iterator[None]:
        try:
            yield
        except RuntimeError as error:
            raise OtherRankError(
                f"Another process of this learner exited or timed out ({error}), so rank {self.rank} of {self.size} "
                "is stopping. Check the logs of the other ranks. Restart this learner to rejoin the run."
            ) from error


def ranks_of_this_learner() -> Ranks:
    """Create the ``Ranks`` object for the default process group. Must be called on all ranks."""
    if not dist.is_available() or not dist.is_initialized() or dist.get_world_size() == 1:
        return OneRank()
    return SeveralRanks(new_gloo_group(), new_gloo_group())


class Control(IntEnum):
    """A control signal that rank 0 sends to the other ranks to indicate whether they should continue or stop."""

    CONTINUE = 0
    STOP = 1  # training ends with this step
    DONE = 2  # the wait succeeded
    ABORT = 3  # the wait failed
    FAILED = 4  # rank 0 raises an error


@dataclass
class Plan:
    """The operations to run between two training steps, along with the step and token counts to record."""

    control: Control = Control.CONTINUE
    operations: list[Operation] = field(default_factory=list)
    steps: int = 0  # inner steps since the last boundary, set by rank 0
    tokens: int = 0  # trained in those steps
    interrupted: bool = False  # a stop was requested
    schedule: Schedule | None = None  # a new one, set by rank 0
