"""End-to-end tests that run the syncer and the learners in a single process."""

import threading
import warnings
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
from in_process_world import World, leave_at, make_model, parameters, train, wait_for_merges
from support.children import DEADLINE_SECONDS, wait_until
from support.in_process import InProcessHub
from torch import nn

from hf_diloco.algorithm.codec import encode
from hf_diloco.core.fragments import FragmentLayout
from hf_diloco.errors import ConfigError, DiLoCoWarning, LearnerRefusedError, UnsupportedError
from hf_diloco.learner import joining
from hf_diloco.learner.exchange import Exchange
from hf_diloco.links.host.loop import DEFAULT_TIMEOUT_SECONDS
from hf_diloco.links.port.stream import stall_seconds
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.pace import Clock
from hf_diloco.storage.saved_run import latest_run
from hf_diloco.syncer import service
from hf_diloco.syncer.pump import EventPump

pytestmark = pytest.mark.fast


@pytest.mark.parametrize("on_arrival", ["carry", "overwrite"])
@pytest.mark.parametrize("wire_format", ["fp32", "bf16", "int8", "int4", "int2"])
def test_all_learners_finish_with_the_global_model(tmp_path: Path, wire_format: str, on_arrival: str) -> None:
    # The run is shorter than 4 H steps, so no progress is discarded even on a busy machine.
    world = World(
        tmp_path, expected_learners=2, num_fragments=3, sync_every=16, wire_format=wire_format, on_arrival=on_arrival
    )
    for learner_id in (0, 1):
        world.start(train, world, learner_id)
    world.join()
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))
    values, auxiliary, _ = world.syncer.model()
    assert all(torch.equal(values[name], value) for name, value in world.models[0].named_parameters())
    assert torch.equal(auxiliary["scale"], torch.zeros(1))
    rounds = world.tape("round")
    assert {who["learner_id"] for line in rounds for who in line["participants"]} == {0, 1}
    shapes = {name: value.shape for name, value in values.items()}
    num_bytes = [  # of one payload
        encode(torch.zeros(fragment.num_parameters), wire_format).numel()
        for fragment in FragmentLayout.build(shapes, 3).fragments
    ]
    for line in rounds:
        assert line["bytes_published"] == num_bytes[line["fragment_index"]]
        assert line["bytes_received"] == len(line["participants"]) * num_bytes[line["fragment_index"]]
    if on_arrival == "carry":
        for row in world.accounts().values():
            assert row["tokens_merged"] == row["tokens_trained"], row


def test_learners_finish_while_the_model_is_exported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    export_model = service.export_model

    def export_after_goodbye(*args: Any) -> str | None:
        wait_until(lambda: world.tape("leave"), "the learner's goodbye")
        return export_model(*args)

    monkeypatch.setattr(service, "export_model", export_after_goodbye)
    world = World(tmp_path)
    world.start(train, world, 0, steps=3)
    world.join()
    assert len(list(tmp_path.rglob("model/model.safetensors"))) == 1


@pytest.mark.parametrize("seed", range(4))
def test_all_tokens_are_counted_despite_unstable_links(tmp_path: Path, seed: int) -> None:
    """Messages are reordered, and both connections repeatedly drop with messages in flight."""
    world = World(tmp_path, seed=seed, expected_learners=2, num_fragments=3, sync_every=3)

    def flap(learner_id: int) -> Callable[[], None]:
        def fault() -> None:
            world.hub.cut(learner_id)
            world.hub.heal(learner_id)

        return fault

    for learner_id in (0, 1):
        faults = {step: flap((learner_id + step) % 2) for step in range(5 + seed, 60, 7)}
        world.start(train, world, learner_id, at=faults)
    world.join()
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))
    for row in world.accounts().values():  # progress older than 4 H steps is discarded and counted
        assert row["tokens_merged"] + row["tokens_overwritten"] == pytest.approx(row["tokens_trained"], abs=1), row
    merged: dict[tuple[int, int], list[str]] = {}
    for line in world.tape("round"):
        for participant in line["participants"]:
            merged.setdefault((line["fragment_index"], participant["learner_id"]), []).append(participant["update_id"])
    assert all(len(ids) == len(set(ids)) for ids in merged.values()), "an update was merged twice"


def test_long_disconnect_keeps_local_progress(tmp_path: Path) -> None:
    world = World(tmp_path, expected_learners=2, num_fragments=3, sync_every=12)
    faults = {10: lambda: world.hub.cut(1), 17: lambda: world.hub.heal(1)}
    world.start(train, world, 0)
    world.start(train, world, 1, at=faults)
    world.join()
    row = world.accounts()[1]
    assert row["tokens_merged"] == row["tokens_trained"] > 0
    assert row["tokens_overwritten"] == 0


@pytest.mark.parametrize("seed", range(3))
def test_in_flight_progress_is_never_discarded(tmp_path: Path, seed: int) -> None:
    """With frequent merges and no grace window, many updates arrive late. Their tokens must still be accounted for."""
    world = World(
        tmp_path, seed=seed, expected_learners=2, num_fragments=2, sync_every=2, max_grace_seconds=0, overlap_steps=1
    )
    world.start(train, world, 0, steps=300, pace_seconds=0.0)
    world.start(train, world, 1, steps=300, pace_seconds=0.002)
    world.join()
    for row in world.accounts().values():
        assert row["tokens_merged"] + row["tokens_overwritten"] == pytest.approx(row["tokens_trained"], abs=1), row
    steps = [participant["steps"] for line in world.tape("round") for participant in line["participants"]]
    assert min(steps) > 0


def test_single_learner_matches_regular_training(tmp_path: Path) -> None:
    world = World(tmp_path, num_fragments=3, sync_every=6, outer_lr=1.0, outer_momentum=0.0, wire_format="fp32")
    world.start(train, world, 0)
    world.join()
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    generator = torch.Generator().manual_seed(0)
    for _ in range(60):
        inputs = torch.randn(8, 4, generator=generator)
        nn.functional.mse_loss(model(inputs), inputs[:, :2] * 2).backward()
        optimizer.step()
        optimizer.zero_grad()
    moved = (parameters(model) - parameters(make_model())).norm()
    assert (parameters(world.models[0]) - parameters(model)).norm() <= 1e-5 * moved


def test_quorum_of_two_survives_a_long_disconnect(tmp_path: Path) -> None:
    """Disconnect a learner for much longer than four sync intervals. No update may be merged alone or discarded."""
    world = World(
        tmp_path, expected_learners=2, min_quorum=2, num_fragments=2, sync_every=4, link_timeout_seconds=0.2
    )  # fmt: skip
    seen: list[Any] = []

    def come_back() -> None:
        seen.extend([world.syncer.status(), world.tape("round")])
        world.hub.heal(1)

    done = threading.Event()
    world.start(train, world, 0, steps=10**6, until=done, at={60: lambda: world.hub.cut(1), 260: come_back})
    world.start(train, world, 1, steps=10**6, until=done)
    try:
        status, rounds = wait_until(lambda: seen, "the end of the disconnect")
        wait_for_merges(world, len(rounds) + 8)
    finally:
        done.set()
    world.join()
    assert (status["learners_needed"], status["learners_here"]) == (2, 1)
    assert {len(line["participants"]) for line in rounds} == {2}
    for row in world.accounts().values():
        assert row["tokens_merged"] == row["tokens_trained"], row


@pytest.mark.parametrize(("factor", "says"), [(float("nan"), "NaN"), (1e6, "times the usual")])
def test_diverged_learner_resets_to_the_global_model(tmp_path: Path, factor: float, says: str) -> None:
    """Invalid updates never reach the other learners, and the learner is merged again after its reset."""
    world = World(tmp_path, expected_learners=2, min_quorum=2, num_fragments=2, sync_every=4)  # rounds wait for both

    def poison() -> None:
        with torch.no_grad():
            for parameter in world.models[1].parameters():
                parameter.mul_(factor)

    world.start(train, world, 0, steps=150)
    world.start(train, world, 1, steps=150, at={60: poison})
    world.join()
    refusals = world.tape("refusal")
    assert {line["learner_id"] for line in refusals} == {1}
    assert says in refusals[0]["reason"]
    assert {says in line["reason"] for line in refusals if line["start_over"]} == {True}
    # After a reset, updates are rejected until one has a normal size. One that spans few steps can miss that by chance.
    assert all(says in line["reason"] or "times as large" in line["reason"] for line in refusals)
    row = world.accounts()[1]
    assert row["updates_refused"] == len(refusals)
    assert row["resets"] == len(world.tape("reset")) == 1
    assert row["tokens_overwritten"] > 0
    assert row["tokens_lost_by_reason"]["fault"] > 0
    last_refusal = refusals[-1]["seconds"]
    later = [line for line in world.tape("round") if line["seconds"] > last_refusal]
    assert any(who["learner_id"] == 1 for line in later for who in line["participants"]), "it was never merged again"
    assert bool(torch.isfinite(parameters(world.models[0])).all())
    assert float(parameters(world.models[0]).norm()) < 100
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))


@pytest.mark.parametrize("wire_format", ["bf16", "int8"])
def test_first_update_near_fp32_overflow_is_rejected(tmp_path: Path, wire_format: str) -> None:
    world = World(tmp_path, expected_learners=2, num_fragments=2, sync_every=4, wire_format=wire_format)

    def spoil() -> None:
        with torch.no_grad():
            for parameter in world.models[1].parameters() if not world.tape("refusal") else ():
                parameter.fill_(3e38)

    world.start(train, world, 0)
    world.start(train, world, 1, at=dict.fromkeys(range(1, 60), spoil))
    world.join()
    assert "could make the global parameters infinite" in world.tape("refusal")[0]["reason"]
    assert float(parameters(world.models[0]).norm()) < 100
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))


@pytest.mark.parametrize("num_others", [0, 1])
def test_all_tokens_are_merged_before_learner_leaves(tmp_path: Path, num_others: int) -> None:
    world = World(tmp_path, expected_learners=1 + num_others, num_fragments=3, sync_every=60)
    for learner_id in range(1, 1 + num_others):
        world.start(train, world, learner_id, steps=10_000, at={100: lambda: world.syncer.stop()}, ends=False)
    world.start(leave_at, world, 0, 20, drain_seconds=DEADLINE_SECONDS)
    world.join()
    row = world.accounts()[0]
    assert row["tokens_merged"] == row["tokens_trained"] == 160
    assert [line["for_good"] for line in world.tape("leave") if line["learner_id"] == 0] == [True]


def test_leaving_learner_reports_all_its_tokens(tmp_path: Path) -> None:
    world = World(tmp_path, num_fragments=2, sync_every=60)
    world.start(leave_at, world, 0, 7, drain_seconds=0.0)
    world.join()
    assert world.accounts()[0]["tokens_trained"] == 56


@pytest.mark.parametrize("preempted", [False, True])
def test_goodbye_outlasts_a_stalled_stream_unless_the_learner_is_preempted(tmp_path: Path, preempted: bool) -> None:
    world = World(tmp_path, num_fragments=2)
    learner = world.learner(0, steps=10_000)
    learner.join()
    link = learner._exchange._link
    with mock.patch.object(link, "close", wraps=link.close) as close:
        learner.leave("enough", permanently=False, preempted=preempted)
    assert (close.call_args.kwargs["drain_seconds"] < stall_seconds(DEFAULT_TIMEOUT_SECONDS)) == preempted
    world.syncer.stop()
    world.join()


def test_leave_times_out_if_syncer_is_unreachable(tmp_path: Path) -> None:
    world = World(tmp_path, num_fragments=2, sync_every=60)
    learner = world.learner(0, steps=10_000)
    learner.join()
    learner.step(tokens=1)
    world.hub.cut(0)
    with mock.patch.object(learner._departure, "poll", wraps=learner._departure.poll) as poll:
        learner.leave("enough", drain_seconds=0.5)
    times = [call.args[0].now for call in poll.call_args_list]
    assert sum(now > times[0] + 0.5 for now in times) <= 2, "one poll ends the wait for merges, and one the upload"
    assert learner._state.unmerged_steps() == 1
    world.syncer.stop()
    world.join()


def with_extra_buffer() -> torch.nn.Module:
    model = make_model()
    model.register_buffer("extra", torch.zeros(1))
    return model


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"model": lambda: make_model(width=9)}, r"'0\.bias' has shape \(8,\) in the run and \(9,\)"),
        ({"model": with_extra_buffer}, "frozen parameters or persistent buffers differ"),
        ({"steps": 99, "steps_from_epochs": False}, r"set to train 99 steps, but the run has 60.*max_steps=60"),
    ],
)
def test_incompatible_learner_is_rejected(tmp_path: Path, change: dict[str, Any], says: str) -> None:
    world = World(tmp_path, expected_learners=1, num_fragments=2, sync_every=4)
    entered, done = threading.Event(), threading.Event()

    def first() -> None:
        train(world, 0, at={5: lambda: (entered.set(), done.wait(DEADLINE_SECONDS))})  # type: ignore[dict-item,func-returns-value]

    world.start(first)
    assert entered.wait(DEADLINE_SECONDS)
    options = {**change, "model": change["model"]()} if "model" in change else change
    with pytest.raises(LearnerRefusedError, match=says) as refusal:
        world.learner(1, **options).join()
    done.set()
    assert refusal.value.is_final
    world.join()
    assert [line["learner_id"] for line in world.tape("refusal")] == [1]


def test_step_counts_derived_from_epochs_may_differ(tmp_path: Path) -> None:
    """Data shards differ in size, so the same number of epochs gives different numbers of steps."""
    world = World(tmp_path, expected_learners=2, num_fragments=2, sync_every=4)
    world.start(train, world, 0, steps=60, steps_from_epochs=True)
    world.start(train, world, 1, steps=59, steps_from_epochs=True)
    world.join()
    assert world.syncer.status()["total_steps"] in (59, 60)
    assert torch.equal(parameters(world.models[0]), parameters(world.models[1]))


@pytest.mark.parametrize("num_fragments", [24, 1000])
def test_too_many_fragments_for_model_raises(tmp_path: Path, num_fragments: int) -> None:
    world = World(tmp_path, num_fragments=num_fragments)  # 24 is the default, but given explicitly
    said = f"num_fragments={num_fragments}, but this model .* 4 pieces at most.*--num-fragments 4 or less"
    with pytest.raises(LearnerRefusedError, match=said):
        world.learner(0, model=nn.Sequential(nn.Linear(4, 2))).join()
    world.syncer_thread.join(DEADLINE_SECONDS)
    with pytest.raises(ConfigError, match=said):  # the message names the setting's origin
        raise world.failures.pop()
    world.join()


def test_default_fragment_count_adapts_to_small_models(tmp_path: Path) -> None:
    world = World(tmp_path)
    world.start(train, world, 0, model=nn.Sequential(nn.Linear(4, 2)))
    world.join()
    assert world.syncer.status()["num_fragments"] == 1


def test_learner_without_total_steps_is_rejected(tmp_path: Path) -> None:
    world = World(tmp_path)
    with pytest.raises(LearnerRefusedError, match="--total-steps"):
        world.learner(0, steps=None).join()
    world.syncer.stop()
    world.join()


@pytest.mark.parametrize("num_shards", [None, 4])
def test_overlap_is_not_guessed_from_the_number_of_partitions(tmp_path: Path, num_shards: int | None) -> None:
    world = World(tmp_path, expected_learners=3, num_fragments=2, sync_every=4)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", DiLoCoWarning)
        for learner_id in (0, 1, 2):
            world.start(train, world, learner_id, num_shards=num_shards)
        world.join()
    assert world.tape("warning") == []
    assert [str(warning.message) for warning in caught] == []


def test_second_reader_of_a_partition_trains_although_warnings_are_errors(tmp_path, caplog):
    world = World(tmp_path, expected_learners=2, num_fragments=2, sync_every=4)
    for learner_id in (0, 2):
        world.start(train, world, learner_id, num_shards=2)
    world.join()
    logged = [record.getMessage() for record in caplog.records if record.name == "hf_diloco.learner.exchange"]
    assert any("reads shard 0 of 2" in text for text in logged)


def test_status_shows_at_once_that_a_partition_has_lost_its_reader(tmp_path, monkeypatch):
    monkeypatch.setattr("hf_diloco.syncer.service._STATUS_EVERY_SECONDS", 3600)
    world = World(tmp_path, num_fragments=2, sync_every=4)
    learner = world.learner(0, num_shards=2)
    learner.join()
    learner.step(tokens=8)
    learner.leave("preempted", drain_seconds=60, permanently=False, preempted=True)
    wait_until(lambda: [row.state for row in world.directory.load_status().learners] == ["absent"], "the status")
    world.syncer.stop()
    world.join()


def test_mismatched_shard_count_is_rejected(tmp_path: Path) -> None:
    world = World(tmp_path, num_fragments=2, sync_every=4, num_shards=3)
    with pytest.raises(LearnerRefusedError, match=r"into 4 shards, the run into 3\. Set HF_DILOCO_NUM_SHARDS=3"):
        world.learner(0, num_shards=4).join()
    world.syncer.stop()
    world.join()


class WritesBack(torch.optim.SGD):
    """An optimizer that trains private copies of the weights and writes them back."""

    def __init__(self, live: Iterable[nn.Parameter], lr: float) -> None:
        self.live = list(live)
        super().__init__([parameter.detach().clone() for parameter in self.live], lr=lr)

    @torch.no_grad()
    def step(self, closure: None = None) -> None:
        pairs = list(zip(self.param_groups[0]["params"], self.live, strict=True))
        for copy, parameter in pairs:
            copy.grad = parameter.grad
        super().step()
        for copy, parameter in pairs:
            parameter.copy_(copy)

    def zero_grad(self, set_to_none: bool = True) -> None:
        for parameter in self.live:
            parameter.grad = None


def test_optimizer_that_overwrites_merges_is_rejected(tmp_path: Path) -> None:
    """If it were accepted, the learner would silently train without the other learners' updates."""
    world = World(tmp_path, expected_learners=2, num_fragments=2, sync_every=24)  # merges are larger than steps
    options = {"steps": 1_000_000, "ends": False}
    world.start(train, world, 0, model=make_model(width=64), **options)
    undoes = world.start(train, world, 1, model=make_model(width=64), optimizer_class=WritesBack, **options)
    undoes.join(DEADLINE_SECONDS)
    (error,) = world.failures
    assert isinstance(error, UnsupportedError)
    assert "undoes merged updates" in str(error)
    world.failures.clear()
    world.syncer.stop()
    world.join()


def test_stopping_syncer_saves_current_model(tmp_path: Path) -> None:
    world = World(tmp_path, num_fragments=2, sync_every=4)
    reached = threading.Event()

    def interrupted() -> None:
        learner = world.learner(0, steps=10_000)
        learner.join()
        while not world.tape("round"):  # `status` would read the syncer's state while its thread changes it
            learner.step(tokens=1)
            threading.Event().wait(0.01)
        reached.set()
        world.syncer.stop()
        learner.close()

    world.start(interrupted)
    world.join()
    assert reached.is_set()
    assert world.syncer.has_model
    assert latest_run(world.directory).facts.outer_step >= 1  # not the initial checkpoint


def test_log_explains_why_learner_is_waiting(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    monkeypatch.setattr(joining, "_SAY_EVERY_SECONDS", 0.0)
    link = InProcessHub().connect(3)
    hello = ms.Hello(
        incarnation="a", host="h", shapes=(), constants_digest="", total_steps=None, num_shards=None,
        library_version="0", global_step=0, held=(),
    )  # fmt: skip
    exchange = Exchange(3, link, hello, Clock())
    join_timeout = joining.JoinTimeout(3, exchange, "host:1", 60.0)
    said = []
    for change in (lambda: None, exchange.state.link_up, lambda: exchange.state.link_down(0.0)):
        change()
        join_timeout.check()
        said.append(caplog.messages[-1])
    assert "waiting for a connection to the syncer at host:1: " in said[0]
    assert "waiting for the syncer at host:1 to respond" in said[1]
    assert "waiting for a new connection to the syncer at host:1: " in said[2]


def test_late_learner_does_not_exceed_total_steps(tmp_path: Path) -> None:
    world = World(tmp_path, num_fragments=3)
    learner = world.learner(0, steps=4)
    assert learner.join()
    learner.clock.global_step = 4
    assert not learner.step(1)
    assert learner.global_step == 4
    learner.finish()
    world.join()


@pytest.mark.parametrize("preempted", [False, True])
def test_temporary_leave_is_a_preemption_only_if_reported(tmp_path, preempted):
    world = World(tmp_path, num_fragments=2)
    learner = world.learner(0)
    learner.join()
    learner.leave("enough", permanently=False, preempted=preempted)
    wait_until(lambda: world.tape("leave"), "the goodbye")
    world.syncer.stop()
    world.join()
    assert [(line["for_good"], line["preempted"]) for line in world.tape("leave")] == [(False, preempted)]


def test_announced_preemption_is_recorded_if_the_goodbye_never_arrives(tmp_path):
    world = World(tmp_path, num_fragments=2)
    learner = world.learner(0)
    learner.join()
    learner._exchange.send(ms.Leaving(reason="a spot notice", preempted=True))
    learner._exchange.close(drain_seconds=DEADLINE_SECONDS)
    learner.close()
    wait_until(lambda: world.tape("leave"), "the end of the connection")
    world.syncer.stop()
    world.join()
    assert [(line["reason"], line["preempted"]) for line in world.tape("leave")] == [("a spot notice", True)]


def test_stopped_syncer_handles_a_queued_goodbye(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    receive = EventPump.receive

    def stop_before_goodbye(pump, timeout_seconds):
        event = receive(pump, timeout_seconds)
        if not isinstance(getattr(event, "message", None), ms.Goodbye) or world.syncer._stopping.is_set():
            return event
        pump._deferred.appendleft(event)
        world.syncer.stop()
        return None

    monkeypatch.setattr(EventPump, "receive", stop_before_goodbye)
    world = World(tmp_path, num_fragments=2, sync_every=4)
    world.start(leave_at, world, 0, 10, drain_seconds=DEADLINE_SECONDS)
    world.join()
    assert [line["learner_id"] for line in world.tape("leave")] == [0]
    assert world.accounts()[0]["steps"] == 10
