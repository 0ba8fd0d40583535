"""Tests that the ranks of a multi-rank learner stay in sync and lose no progress."""

import threading
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from in_process_world import World, make_model, parameters, train, wait_for_merges
from killable_world import KillableWorld, check_run
from ranked import RankedLearner
from support.children import DEADLINE_SECONDS, wait_until
from support.faulty_links import FaultyHub
from torch import nn

from hf_diloco.protocol import messages as ms

pytestmark = pytest.mark.fast

ENDLESS = 10**6  # the length of a run that the test stops itself


@pytest.mark.parametrize(
    ("wire_format", "on_arrival"),
    [("bf16", "carry"), ("int4", "carry"), ("fp32", "overwrite"), ("bf16", "overwrite")],
)
def test_multi_rank_and_single_rank_learners_train_together(tmp_path: Path, wire_format: str, on_arrival: str) -> None:
    world = World(
        tmp_path, expected_learners=2, num_fragments=3, sync_every=6, wire_format=wire_format, on_arrival=on_arrival,
        min_quorum=2,
    )  # fmt: skip
    ranked = RankedLearner(world, 0).start()
    world.start(train, world, 1, pace_seconds=0.008)
    world.join()
    ranked.check_ranks_agree()
    assert ranked.ended[0] == "finished"
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))
    values, _, _ = world.syncer.model()
    assert all(torch.equal(values[name], value) for name, value in world.models[0].named_parameters())
    merged = [who["learner_id"] for line in world.tape("round") for who in line["participants"]]
    assert merged.count(0) >= 6
    row = world.accounts()[0]
    assert row["tokens_trained"] == 8 * len(ranked.seen[0])
    assert row["tokens_merged"] + row["tokens_overwritten"] == pytest.approx(row["tokens_trained"], abs=1), row
    if on_arrival == "carry":
        assert row["tokens_merged"] == row["tokens_trained"]


def test_ranks_that_stop_early_leave_with_one_model_while_the_run_continues(tmp_path: Path) -> None:
    world = World(tmp_path, expected_learners=2, num_fragments=3, sync_every=6, finish_wait_seconds=0)
    stops, has_left = threading.Event(), threading.Event()
    at = {(0, 5): lambda _: stops.set()}
    early = RankedLearner(world, 0, steps=ENDLESS, at=at, until=stops, is_early_stop=True).start()
    last = RankedLearner(world, 1, steps=ENDLESS, until=has_left, is_early_stop=True).start()
    wait_until(lambda: all(early.ended), "the exit of the first learner")
    has_left.set()
    world.join()
    early.check_ranks_agree()
    assert (early.ended[0], last.ended[0]) == ("gave up", "finished")
    assert [one.learners[0].uploads for one in (early, last)] == [False, True]
    row = world.accounts()[0]
    assert row["tokens_merged"] == row["tokens_trained"] > 0


def test_multi_rank_learner_loses_nothing_when_the_syncer_or_its_link_fails(tmp_path: Path, monkeypatch) -> None:
    # The model converges within a few steps of SGD, so a learner that a busy CPU delays has much larger updates.
    monkeypatch.setattr("hf_diloco.protocol.syncer.faults.detection._OUTLIER_RATIO", float("inf"))
    world = KillableWorld(tmp_path, seed=0, expected_learners=2, num_fragments=3, sync_every=4)
    enough = threading.Event()
    ranked = RankedLearner(world, 0, steps=ENDLESS, until=enough).start()
    world.start_learner(1, steps=ENDLESS, until=enough)

    def wait_until_merged() -> None:
        first = len(world.tape("round"))
        wait_until(
            lambda: any(len(line["participants"]) == 2 for line in world.tape("round")[first + 3 :]), "a joint merge"
        )

    wait_until_merged()
    world.kill_syncer()
    world.restart_syncer()
    wait_until_merged()
    world.hub.drop(0, "dropped by the test")
    wait_until_merged()
    enough.set()
    world.join()
    ranked.check_ranks_agree()
    assert ranked.ended[0] == "finished"
    check_run(world, 2, carry=True)


def test_ranks_evaluate_global_model_then_restore_local_model(tmp_path: Path) -> None:
    world, seen = World(tmp_path, num_fragments=3, sync_every=6), {}

    def look(ranked: RankedLearner, rank: int) -> None:
        before = parameters(ranked.models[rank]).clone()
        with ranked.learners[rank].published():
            seen[rank] = parameters(ranked.models[rank]).clone()
        assert torch.equal(parameters(ranked.models[rank]), before)
        assert not torch.equal(seen[rank], before)

    ranked = RankedLearner(world, 0, at={(rank, 20): partial(look, rank=rank) for rank in (0, 1)}).start()
    world.join()
    ranked.check_ranks_agree()
    assert ranked.ended[0] == "finished"
    assert torch.equal(seen[0], seen[1])


def test_single_multi_rank_learner_matches_regular_training(tmp_path: Path) -> None:
    world = World(tmp_path, num_fragments=3, sync_every=6, outer_lr=1.0, outer_momentum=0.0, wire_format="fp32")
    ranked = RankedLearner(world, 0, num_ranks=3).start()
    world.join()
    ranked.check_ranks_agree()
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    generators = [torch.Generator().manual_seed(rank) for rank in range(3)]
    for _ in range(60):
        for generator in generators:
            inputs = torch.randn(4, 4, generator=generator)
            (nn.functional.mse_loss(model(inputs), inputs[:, :2] * 2) / 3).backward()
        optimizer.step()
        optimizer.zero_grad()
    moved = (parameters(model) - parameters(make_model())).norm()
    assert (parameters(world.models[0]) - parameters(model)).norm() <= 1e-5 * moved
    assert len(world.tape("round")) >= 8


class Withholding(FaultyHub):
    """Drops payloads sent to learner 0 while ``withholds`` is set, but delivers all other messages."""

    withholds = False

    def send(self, learner_ids: list[int], message: ms.Message, payload: torch.Tensor | None = None) -> None:
        kept = [who for who in learner_ids if not (self.withholds and who == 0 and isinstance(message, ms.Publication))]
        super().send(kept, message, payload)


def test_all_ranks_update_global_step_on_reconnect(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The global step advances immediately, without waiting for a merged fragment."""
    monkeypatch.setattr("in_process_world.FaultyHub", Withholding)
    world = World(tmp_path, expected_learners=2, num_fragments=2, sync_every=4)
    ranked = RankedLearner(world, 0, steps=500, pace_seconds=0.05).start()
    world.start(train, world, 1, steps=500)

    def train_until(condition: Any) -> None:
        while not condition():
            assert not any(ranked.ended), ranked.ended
            threading.Event().wait(0.001)

    def step(rank: int) -> int:
        learner = ranked.learners[rank]
        return 0 if learner is None else learner.global_step

    train_until(lambda: ranked.seen[0] and len(world.tape("round")) >= 4)
    world.hub.cut(0)
    train_until(lambda: world.syncer.status()["outer_step"] >= step(0) + 60)
    world.hub.withholds, clock = True, world.syncer.status()["outer_step"]
    world.hub.heal(0)
    num_seen = len(ranked.seen[0])
    train_until(lambda: min(step(0), step(1)) >= clock)
    assert len(ranked.seen[0]) < num_seen + 30, "it got there step by step"
    world.hub.withholds = False
    world.hub.cut(0)
    world.hub.heal(0)
    world.join()
    ranked.check_ranks_agree()
    assert ranked.ended[0] == "finished"


def test_all_ranks_reset_at_the_same_step(tmp_path: Path) -> None:
    world = World(tmp_path, expected_learners=2, num_fragments=2, sync_every=4)

    def poison(rank: int) -> Any:
        def fault(ranked: RankedLearner) -> None:
            with torch.no_grad():
                for parameter in ranked.models[rank].parameters():
                    parameter.mul_(float("nan"))

        return fault

    def is_merged_again() -> bool:
        updates = [who for line in world.tape("round") for who in line["participants"]]
        return any(who["learner_id"] == 0 and who["at_step"] > 60 for who in updates)

    done, faults = threading.Event(), {(rank, 60): poison(rank) for rank in (0, 1)}
    ranked = RankedLearner(world, 0, steps=ENDLESS, at=faults, until=done).start()
    world.start(train, world, 1, steps=ENDLESS, until=done)
    try:
        wait_until(lambda: any(line.get("start_over") for line in world.tape("refusal")), "the order to start over")
        wait_until(is_merged_again, "a merge of learner 0 after the fault")
    finally:
        done.set()
    world.join()
    ranked.check_ranks_agree()
    assert ranked.ended[0] == "finished"
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))
    assert bool(torch.isfinite(parameters(world.models[0])).all())


@pytest.mark.parametrize("told", [0, 1])
def test_preempting_one_rank_stops_all_ranks(tmp_path: Path, told: int) -> None:
    world = World(tmp_path, expected_learners=2, num_fragments=3, sync_every=60)
    ranked = RankedLearner(
        world, 0, steps=ENDLESS, at={(told, 20): lambda ranked: ranked.stop_requested[told].set()}
    ).start()
    other_trains = threading.Event()
    world.start(train, world, 1, steps=ENDLESS, at={1: other_trains.set}, ends=False)
    try:
        wait_until(lambda: other_trains.is_set() and all(ranked.ended) and world.tape("leave"), "learner 0 to leave")
    finally:
        world.syncer.stop()
    world.join()
    ranked.check_ranks_agree()
    assert ranked.ended == ["left", "left"]
    assert 20 < len(ranked.seen[0]) <= 22
    row = world.accounts()[0]
    assert row["tokens_merged"] == row["tokens_trained"] == 8 * len(ranked.seen[0])
    assert [line["for_good"] for line in world.tape("leave") if line["learner_id"] == 0] == [False]


def test_preemption_before_training_stops_all_ranks(tmp_path: Path) -> None:
    world = World(tmp_path, expected_learners=2, num_fragments=2)
    ranked = RankedLearner(world, 0).start()
    while not world.directory.tape.exists() or not world.tape("join"):
        threading.Event().wait(0.01)
    ranked.stop_requested[1].set()
    while not all(ranked.ended):
        threading.Event().wait(0.01)
    world.syncer.stop()
    world.join()
    assert ranked.ended == ["at the gate", "at the gate"]


def test_rejection_of_rank_0_fails_all_ranks(tmp_path: Path) -> None:
    world = World(tmp_path, num_fragments=1000)
    ranked = RankedLearner(world, 0).start()
    while not all(ranked.ended):
        threading.Event().wait(0.01)
    world.syncer_thread.join(DEADLINE_SECONDS)
    assert "1000" in str(world.failures.pop()), "the syncer ends: it was its setting"
    world.join()
    assert "LearnerRefusedError" in ranked.ended[0]
    assert "1000" in ranked.ended[0]
    assert "rank 0 of learner 0 failed" in ranked.ended[1]


@pytest.mark.parametrize("restored", [(), (0, 1), (1,)], ids=["none", "all", "one"])
def test_late_learner_warms_up_unless_optimizer_is_restored(
    tmp_path: Path, restored: tuple[int, ...], caplog: pytest.LogCaptureFixture
) -> None:
    """All ranks must agree on whether to warm up, because a sharded optimizer may have no state on some ranks."""
    world = World(tmp_path, num_fragments=2, sync_every=4)
    done = threading.Event()
    first = RankedLearner(world, 0, steps=ENDLESS, until=done).start()
    wait_for_merges(world, 4)
    second = RankedLearner(
        world, 1, steps=ENDLESS, make_optimizer=partial(torch.optim.AdamW, lr=0.01),
        at={(0, 20): lambda _: done.set()}, until=done,
    )  # fmt: skip
    for optimizer in [second.optimizers[rank] for rank in restored]:
        for group in optimizer.param_groups:
            for tensor in group["params"]:
                tensor.grad = torch.ones_like(tensor)
        optimizer.step()
        optimizer.zero_grad()
    with caplog.at_level("INFO", "hf_diloco"):
        second.start()
        try:
            wait_until(lambda: done.is_set() or any(second.ended), "learner 1 to train")
        finally:
            done.set()
        world.join()
    assert [ranked.ended[0] for ranked in (first, second)] == ["finished"] * 2
    first.check_ranks_agree()
    assert caplog.text.count("is warmed up") == (0 if restored else 2)
    assert caplog.text.count("resuming with the restored optimizer state") == (2 if restored else 0)
