"""Tests for coordination between the ranks of a learner. The ranks run as threads with real gloo process groups."""

import datetime
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch
import torch.distributed as dist
from support.children import DEADLINE_SECONDS

from hf_diloco.errors import DiLoCoError
from hf_diloco.learner.ranks.agreement import Control, OneRank, Operation, OperationKind, Plan, SeveralRanks

pytestmark = pytest.mark.fast

SIZES = [5, 7, 300_000]


def on_all_ranks(run: Callable[[SeveralRanks], Any], num_ranks: int = 3, held: Any = None) -> list[Any]:
    """Call ``run`` on each rank and return the results, or raise the first error."""
    store = dist.HashStore()
    results: list[Any] = [None] * num_ranks
    failures: list[BaseException] = []

    def group(name: str, rank: int) -> Any:
        timeout = datetime.timedelta(seconds=DEADLINE_SECONDS)
        return dist.ProcessGroupGloo(dist.PrefixStore(name, store), rank, num_ranks, timeout)

    def one(rank: int) -> None:
        try:
            ranks = SeveralRanks(group("control", rank), group("bulk", rank))
            ranks.expect(SIZES, held[rank] if held else None)
            results[rank] = run(ranks)
        except BaseException as error:
            failures.append(error)

    threads = [threading.Thread(target=one, args=(rank,), daemon=True) for rank in range(num_ranks)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(DEADLINE_SECONDS)
        assert not thread.is_alive()
    if failures:
        raise failures[0]
    return results


def boundaries(ranks: SeveralRanks, plans: Iterator[list[Operation]], count: int) -> list[list[tuple[Any, ...]]]:
    """Simulate ``count`` steps in which rank 0 broadcasts ``plans``, and return the operations run at each step."""
    executed = []
    for _ in range(count):
        operations = next(plans, [])[: ranks.num_free_slots] if ranks.rank == 0 else []
        agreed = ranks.agree(Plan(operations=operations))
        executed.append(
            [
                (
                    one.kind,
                    one.fragment_index,
                    one.outer_step,
                    None if one.payload is None else float(one.payload.sum()),
                )
                for one in agreed.operations
            ]
        )
        threading.Event().wait(0.002)
    return executed


def payload(index: int, value: float) -> torch.Tensor:
    return torch.full((SIZES[index],), value)


def test_ranks_execute_operations_in_lockstep() -> None:
    def run(ranks: SeveralRanks) -> Any:
        plans = [
            [
                Operation(OperationKind.ADD, 2, 4, payload(2, 1.0)),
                Operation(OperationKind.CUT, 2),
                Operation(OperationKind.CUT, 0),
            ],
            [
                Operation(OperationKind.WRITE, 1, 5, payload(1, 2.0)),
                Operation(OperationKind.ADD, 0, 6, payload(0, 3.0)),
            ],
            [Operation(OperationKind.START_OVER, outer_step=6)],
            [Operation(OperationKind.CUT, 1)],
        ]
        return boundaries(ranks, iter(plans), 40)

    first, *others = on_all_ranks(run)
    assert all(other == first for other in others)
    done = [one for at in first for one in at]
    assert sorted(done) == sorted(
        [
            (OperationKind.ADD, 2, 4, float(SIZES[2])), (OperationKind.CUT, 2, 0, None),
            (OperationKind.CUT, 0, 0, None), (OperationKind.WRITE, 1, 5, 14.0), (OperationKind.ADD, 0, 6, 15.0),
            (OperationKind.START_OVER, 0, 6, None), (OperationKind.CUT, 1, 0, None),
        ]
    )  # fmt: skip
    assert first[0] == [], "a header is read at the boundary after it was sent"
    assert first[1] == [(OperationKind.CUT, 0, 0, None)], "it has no payload, and nothing to wait for"
    order = [one[:2] for one in done]
    assert order.index((OperationKind.ADD, 2)) < order.index((OperationKind.CUT, 2)), (
        "operations on one fragment keep their order"
    )
    assert order.index((OperationKind.START_OVER, 0)) == 5, "what concerns all fragments has nothing before it undone"
    assert order[6] == (OperationKind.CUT, 1)


def test_planned_payload_is_sent_before_later_broadcasts() -> None:
    def run(ranks: SeveralRanks) -> Any:
        ranks.agree(Plan(operations=[] if ranks.rank else [Operation(OperationKind.ADD, 2, 4, payload(2, 1.0))]))
        shared = ranks.share_fragment(2, payload(2, 0.0 if ranks.rank else 2.0))  # follows the announced payload
        return float(shared.sum()), boundaries(ranks, iter([]), ranks.lag_steps)

    assert on_all_ranks(run) == [(2.0 * SIZES[2], [[], [(OperationKind.ADD, 2, 4, float(SIZES[2]))]])] * 3


def test_pending_operations_do_not_exceed_window_size() -> None:
    def run(ranks: SeveralRanks) -> Any:
        rooms, done = [], []
        waiting = [Operation(OperationKind.ADD, 0, step, payload(0, 1.0)) for step in range(1, 31)]
        while len(done) < 30:
            rooms.append(ranks.num_free_slots)
            now, waiting = (
                (waiting[: ranks.num_free_slots], waiting[ranks.num_free_slots :]) if ranks.rank == 0 else ([], waiting)
            )
            done += [one.outer_step for one in ranks.agree(Plan(operations=now)).operations]
        assert min(rooms) >= 0
        return done

    assert on_all_ranks(run) == [list(range(1, 31))] * 3


def test_ranks_agree_on_token_count_and_stop_decision() -> None:
    def run(ranks: SeveralRanks) -> Any:
        first = ranks.agree(Plan(tokens=10 + ranks.rank, interrupted=ranks.rank == 2))
        assert (first.tokens, first.interrupted, first.control) == (0, False, Control.CONTINUE)
        said = {"control": Control.STOP, "steps": 1} if ranks.rank == 0 else {}
        second = ranks.agree(Plan(**said))
        third = ranks.agree(Plan())
        ranks.agree(Plan())
        return second.tokens, second.interrupted, second.control, third.control, third.steps, ranks.is_idle

    assert on_all_ranks(run) == [(33, True, Control.CONTINUE, Control.STOP, 1, True)] * 3


@pytest.mark.parametrize("content", [b"", b"something", bytes(range(256)) * 1000])
def test_share_broadcasts_from_rank_0(content: bytes) -> None:
    assert on_all_ranks(lambda ranks: ranks.share(None if ranks.rank else content)) == [content] * 3
    assert OneRank().share(content) == content


def test_exited_rank_raises_diloco_error() -> None:
    def run(ranks: SeveralRanks) -> Any:
        ranks.agree(Plan())
        ranks.agree(Plan())
        if ranks.rank == 1:
            return "gone"  # destroys its groups
        with pytest.raises(DiLoCoError, match=r"exited.*rank 0 of 2.*Restart this learner"):
            boundaries(ranks, iter([]), 3)
        return "told"

    assert on_all_ranks(run, num_ranks=2) == ["told", "gone"]


def test_single_rank_returns_plan_unchanged() -> None:
    plan = Plan(control=Control.STOP, operations=[Operation(OperationKind.CUT, 1)], steps=1, tokens=5)
    assert OneRank().agree(plan) is plan


@pytest.mark.parametrize("who", [set(), {0}, {2}, {0, 1, 2}])
def test_any_computes_logical_or_across_ranks(who: set[int]) -> None:
    assert on_all_ranks(lambda ranks: ranks.any(ranks.rank in who)) == [bool(who)] * 3
    assert OneRank().any(bool(who)) == bool(who)


def test_ranks_receive_only_their_rows() -> None:
    spans = [[(0, 2)], [(2, 4), (6, 7)], []]

    def run(ranks: SeveralRanks) -> Any:
        planned = [Operation(OperationKind.ADD, 1, step, torch.arange(7.0) + step) for step in (0, 10)]
        done = ranks.agree(Plan(operations=[] if ranks.rank else planned)).operations
        while len(done) < 2:
            done += ranks.agree(Plan()).operations
        return [operation.payload.tolist() for operation in done]

    _, second, third = on_all_ranks(run, held=[[[], own, []] for own in spans])
    assert second == [[2, 3, 6], [12, 13, 16]]
    assert third == [[], []]


def test_ranks_agree_on_the_cpu_whatever_the_default_device_is():
    def run(ranks):
        with torch.device("meta"):  # like a GPU, it has no `.numpy()`
            content = ranks.share(None if ranks.rank else b"hello")
            ranks.agree(Plan(tokens=3, operations=[] if ranks.rank else [Operation(OperationKind.CUT, 0, 1)]))
            tokens = ranks.agree(Plan()).tokens
            values = torch.full((5,), float(ranks.rank == 0), device="cpu")
            return content, tokens, ranks.any(ranks.rank == 1), ranks.share_fragment(0, values).sum().item()

    assert on_all_ranks(run) == [(b"hello", 9, True, 5)] * 3
