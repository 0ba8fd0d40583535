"""Tests that every link implementation must pass."""

import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest
import torch
from elsewhere import DistantLearnerLink, Network
from links_world import (
    TOKEN,
    checksum,
    collect,
    is_whole,
    number_of,
    payload_of,
    port_of,
    signed,
    syncer_with_tls,
    until,
)
from support.faulty_links import FaultyHub
from support.in_process import InProcessHub

from hf_diloco.errors import LearnerRefusedError
from hf_diloco.links.base import LearnerLink, LinkDown, LinkUp, Received, SyncerLinks
from hf_diloco.links.learner_end import NetworkLearnerLink
from hf_diloco.links.syncer_end import NetworkSyncerLinks
from hf_diloco.protocol.messages import Goodbye, Hello, NeedFull, Notice, Start, Supplied

SIZES = [0, 1, (8 << 20) - 1, 8 << 20, (8 << 20) + 1, 100 << 20]


class World:
    """A syncer endpoint and any number of learner endpoints."""

    def __init__(
        self, syncer: SyncerLinks, make: Callable[[int, str], LearnerLink], close: Callable[[], None] = lambda: None
    ) -> None:
        self.syncer = syncer
        self._make = make
        self.learners = []
        self.close = close

    def learner(self, learner_id: int = 0, incarnation: str = "a") -> LearnerLink:
        link = self._make(learner_id, incarnation)
        self.learners.append(link)
        link.open()
        return link

    def linked(self, learner_id: int = 0, incarnation: str = "a") -> LearnerLink:
        link = self.learner(learner_id, incarnation)
        until(link, LinkUp)
        until(self.syncer, lambda event: event == LinkUp(learner_id))
        return link


def _in_process(_path: Path) -> World:
    hub = InProcessHub()
    return World(hub, hub.connect)


def _reordering(_path: Path) -> World:
    """Create in-process connections that reorder messages. They are tested here because other tests rely on them."""
    hub = FaultyHub(seed=0)
    return World(hub, hub.connect)


def _loopback(syncer_transport: str, transport: str, _path: Path, round_trip_seconds: float | None = None) -> World:
    syncer = NetworkSyncerLinks("127.0.0.1", 0, TOKEN, transport=syncer_transport)
    options = {"transport": transport, "round_trip_seconds": round_trip_seconds}
    return World(
        syncer, lambda *identity: NetworkLearnerLink("127.0.0.1", port_of(syncer), TOKEN, *identity, **options)
    )


def _tls(syncer_transport: str, transport: str, path: Path, round_trip_seconds: float | None = None) -> World:
    """Put the learners in another network namespace, so that all traffic to the syncer uses TLS."""
    network = Network()
    syncer, token = syncer_with_tls(path, transport=syncer_transport)
    options = {"transport": transport, "round_trip_seconds": round_trip_seconds}

    def make(number: int, incarnation: str) -> LearnerLink:
        link = DistantLearnerLink(network.address, port_of(syncer), token, number, incarnation, **options)
        link.network = network
        return link

    return World(syncer, make, network.close)


LONG = [pytest.mark.distributed, pytest.mark.long]


@pytest.fixture(
    params=[
        pytest.param(_in_process, id="in_process", marks=pytest.mark.fast),
        pytest.param(_reordering, id="reordering", marks=pytest.mark.fast),
        pytest.param(partial(_loopback, "rpc", "rpc"), id="rpc", marks=pytest.mark.distributed),
        pytest.param(
            partial(_loopback, "direct", "direct", round_trip_seconds=0.1), id="direct", marks=pytest.mark.distributed
        ),
        pytest.param(partial(_tls, "rpc", "rpc"), id="tls", marks=LONG),
        pytest.param(partial(_tls, "rpc", "rpc", round_trip_seconds=0.1), id="striped_tls", marks=LONG),
        pytest.param(partial(_tls, "rpc", "direct", round_trip_seconds=0.1), id="mixed_tls", marks=LONG),
    ]
)
def world(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[World]:
    world = request.param(tmp_path)
    world.syncer.open()
    yield world
    for link in world.learners:
        link.close()
    world.syncer.close()
    world.close()


def test_connect_and_disconnect_are_reported(world: World) -> None:
    link = world.learner()
    assert until(link, LinkUp) == LinkUp(0)
    assert until(world.syncer, LinkUp) == LinkUp(0)
    assert link.last_error() is None
    link.close()
    down = until(world.syncer, LinkDown)
    assert isinstance(down, LinkDown)
    assert down.fatal is None
    link.close()


def test_payloads_arrive_intact(world: World) -> None:
    link = world.linked()
    for size in SIZES:
        payload = payload_of(size)
        for _ in range(2):  # the second transfer reuses buffers
            link.send(signed(payload), payload)
            up = until(world.syncer, Received)
            assert up.payload.dtype == torch.uint8
            assert torch.equal(up.payload, payload)
            up.release()
            world.syncer.send([0], signed(payload), payload)
            down = until(link, Received)
            assert torch.equal(down.payload, payload)
            down.release()
            del up, down


def _send_many(send: Callable, sizes: list[int]) -> None:
    for number, size in enumerate(sizes):
        payload = payload_of(size, seed=number)
        send(NeedFull(fragment_index=number))
        send(signed(payload, number), payload)
        payload.zero_()  # `send` has copied it
    send(Supplied(), payload_of(0))


def _check_many(events: list, sizes: list[int]) -> None:
    messages = [event for event in events if isinstance(event, Received)]
    lane = [event for event in messages if event.payload is not None][:-1]
    assert all(is_whole(event) for event in lane)
    assert [number_of(event) for event in lane] == list(range(len(sizes))), "in order, nothing lost, nothing twice"
    free = [event.message.fragment_index for event in messages if isinstance(event.message, NeedFull)]
    assert sorted(free) == list(range(len(sizes)))
    place = {id(event): index for index, event in enumerate(messages)}
    for event in messages:
        if isinstance(event.message, NeedFull):  # may overtake payloads, but not the reverse
            later = lane[event.message.fragment_index]
            assert place[id(event)] < place[id(later)]
    for event in messages:
        event.release()


def test_messages_arrive_in_order(world: World) -> None:
    sizes = [0, 9 << 20, 0, 1, 3 << 20, 17 << 20, 0, 5, 100_000, 8 << 20]
    link = world.linked()
    _send_many(link.send, sizes)
    is_last = lambda event: isinstance(event, Received) and isinstance(event.message, Supplied)  # noqa: E731
    _check_many(collect(world.syncer, is_last), sizes)
    _send_many(lambda message, payload=None: world.syncer.send([0], message, payload), sizes)
    _check_many(collect(link, is_last), sizes)


def test_broadcast_reaches_all_recipients(world: World) -> None:
    links, payload = [world.linked(number) for number in range(3)], payload_of(20 << 20)
    world.syncer.send([0, 1, 2, 7], signed(payload), payload)
    world.syncer.send([1], Start(outer_step=3))
    for link in links:
        received = until(link, lambda event: isinstance(event, Received) and event.payload is not None)
        assert torch.equal(received.payload, payload)
        received.release()
    assert links[0].receive(0.0) is None
    links[2].send(Supplied(), payload_of(1))
    assert until(world.syncer, Received).learner_id == 2


def test_reconnect_discards_old_messages(world: World) -> None:
    link = world.linked()
    world.syncer.drop(0, "for the test")
    assert until(world.syncer, LinkDown).reason == "for the test"
    assert until(link, LinkDown).reason == "for the test"
    link.send(Notice(text="lost"))  # the link is down, or its LinkUp has not been received
    world.syncer.send([0], Notice(text="lost"))
    until(link, LinkUp)
    until(world.syncer, LinkUp)
    link.send(Notice(text="new"))
    world.syncer.send([0], Notice(text="new"))
    assert until(world.syncer, Received).message == Notice(text="new")
    assert until(link, Received).message == Notice(text="new")


def test_message_sent_before_connecting_is_dropped(world: World) -> None:
    link = world.learner()
    until(world.syncer, LinkUp)
    link.send(Notice(text="too early"))
    until(link, LinkUp)
    link.send(Notice(text="first"))
    assert until(world.syncer, Received).message == Notice(text="first")


def test_learner_close_flushes_pending_messages(world: World) -> None:
    link = world.linked()
    for number in range(5):
        payload = payload_of(5 << 20, number)
        link.send(signed(payload, number), payload)
    link.send(Goodbye(reason="done"), payload_of(0))
    link.close(drain_seconds=30)
    events = collect(world.syncer, LinkDown)
    lane = [event for event in events if isinstance(event, Received)]
    assert [number_of(event) for event in lane[:-1]] == [0, 1, 2, 3, 4]
    assert all(is_whole(event) for event in lane[:-1])
    assert lane[-1].message == Goodbye(reason="done")


def test_syncer_close_flushes_pending_messages(world: World) -> None:
    link, payload = world.linked(), payload_of(30 << 20)
    world.syncer.send([0], signed(payload), payload)
    world.syncer.send([0], Notice(text="bye"))
    world.syncer.close(drain_seconds=30)
    events = collect(link, LinkDown)
    assert any(isinstance(event, Received) and event.message == Notice(text="bye") for event in events)
    assert any(is_whole(event) for event in events if isinstance(event, Received) and event.payload is not None)
    world.syncer.close()


def test_reconnecting_process_replaces_its_old_connection(world: World) -> None:
    world.linked()
    second = world.learner()
    until(second, LinkUp)
    until(world.syncer, LinkDown)
    until(world.syncer, LinkUp)


@pytest.mark.long
def test_duplicate_learner_id_is_rejected(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    first = world.linked()
    if isinstance(first, DistantLearnerLink):  # retry for one second; the full wait is tested on loopback
        monkeypatch.setattr("hf_diloco.links.learner_end._IN_USE_EXTRA_SECONDS", 1.0 - first._timeout)
    second = world.learner(0, "b")
    down = until(second, LinkDown)
    assert isinstance(down.fatal, LearnerRefusedError)
    assert "HF_DILOCO_LEARNER_ID" in str(down.fatal)
    first.send(Notice(text="still here"))
    assert until(world.syncer, Received).message == Notice(text="still here")
    second.close()


def test_large_hello_message_arrives_intact(world: World) -> None:
    link = world.linked()
    shapes = tuple((f"model.layers.{index}.mlp.experts.down_proj.weight", (4096, 4096)) for index in range(60_000))
    hello = Hello(
        incarnation="a", host="here", shapes=shapes, constants_digest="", total_steps=None,
        num_shards=None, library_version="", global_step=0, held=(),
    )  # fmt: skip
    link.send(hello)
    assert until(world.syncer, Received).message == hello


def test_release_is_thread_safe_and_idempotent(world: World) -> None:
    link, payload = world.linked(), payload_of(1 << 20)
    link.send(signed(payload), payload)
    received = until(world.syncer, Received)
    assert checksum(received.payload) == checksum(payload)
    threads = [threading.Thread(target=received.release) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    received.release()


def test_closing_unopened_link_does_not_raise(world: World) -> None:
    link = world._make(5, "a")
    link.close()
    link.close()
