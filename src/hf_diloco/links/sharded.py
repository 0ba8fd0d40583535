"""Combines a learner's connections to the coordinator and the syncer shards into a single link."""

import logging
import queue
import threading
import time
from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from hf_diloco.links.base import LearnerLink, LinkDown, LinkEvent, LinkUp, Received
from hf_diloco.protocol import messages as ms
from hf_diloco.protocol.shards import COORDINATOR, Router

logger = logging.getLogger(__name__)

_POLL_SECONDS = 0.2
_RETRY_SECONDS = 5.0
_WARN_EVERY_SECONDS = 30.0
_IN_ORDER = torch.empty(0, dtype=torch.uint8)  # messages with a payload keep their order


class _ShardConnection(threading.Thread):
    """A thread that maintains the connection to one syncer shard and forwards its events."""

    def __init__(
        self,
        endpoint: ms.ShardEndpoint,
        connect: Callable[[ms.ShardEndpoint], LearnerLink],
        events: queue.Queue[tuple[_ShardConnection | None, LinkEvent]],
    ) -> None:
        super().__init__(name=f"hf-diloco shard {endpoint.shard_index}", daemon=True)
        self.endpoint = endpoint
        self.link = connect(endpoint)
        self.retired = threading.Event()
        self._connect = connect
        self._events = events

    def run(self) -> None:
        while True:
            try:
                self.link.open()
                self._forward()
            finally:
                self.link.close()
            # Only the coordinator's rejection is final. A shard that rejects a learner is being replaced.
            if self.retired.wait(_RETRY_SECONDS):
                return
            self.link = self._connect(self.endpoint)

    def _forward(self) -> None:
        is_up = False
        warn_at = time.monotonic() + _WARN_EVERY_SECONDS
        while not self.retired.is_set():
            event = self.link.receive(_POLL_SECONDS)
            if event is not None:
                self._events.put((self, event))
                is_up = not isinstance(event, LinkDown)
                warn_at = time.monotonic() + _WARN_EVERY_SECONDS
            if isinstance(event, LinkDown) and event.fatal is not None:
                self._warn()
                return
            if not is_up and time.monotonic() >= warn_at:
                warn_at += _WARN_EVERY_SECONDS
                self._warn()

    def _warn(self) -> None:
        logger.warning(
            "Cannot reach syncer shard %d at port %d of %s (%s). Its fragments are delayed. Check that the shard is "
            "running and that its port is open, or start it with --advertise.",
            self.endpoint.shard_index,
            self.endpoint.port,
            self.endpoint.host or "the coordinator's host",
            self.link.last_error() or "no answer",
        )


class ShardedLink:
    """A :class:`~hf_diloco.links.base.LearnerLink` that sends each update to the shard that owns its fragment.

    The link is considered up while the coordinator is connected. With a single shard, it only wraps the coordinator's
    link and does not start any threads or additional connections.

    Args:
        coordinator: The link to the coordinator, not yet opened.
        connect: A function that creates a link to a shard.
    """

    def __init__(self, coordinator: LearnerLink, connect: Callable[[ms.ShardEndpoint], LearnerLink]) -> None:
        self._coordinator = coordinator
        self._connect = connect
        self._router = Router()
        self._shards: dict[int, _ShardConnection] = {}
        self._events: queue.Queue[tuple[_ShardConnection | None, LinkEvent]] = queue.Queue()
        self._threads: list[threading.Thread] = []
        self._closing = threading.Event()

    @property
    def transport(self) -> str | None:
        """The transport of the link to the coordinator, or None if that is not a network link."""
        return getattr(self._coordinator, "transport", None)

    def open(self) -> None:
        self._coordinator.open()

    def send(self, message: ms.Message, payload: Tensor | None = None) -> None:
        shard_index = self._router.destination(message)
        if shard_index == COORDINATOR:
            self._coordinator.send(message, payload)
        elif connection := self._shards.get(shard_index):
            connection.link.send(message, payload)

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        deadline = time.monotonic() + timeout_seconds
        while True:
            source, event = self._next(max(deadline - time.monotonic(), 0.0))
            if event is None or self._route(source, event):
                return event
            if isinstance(event, Received):
                event.release()

    def queued_bytes(self) -> int:
        links = [self._coordinator, *(connection.link for connection in list(self._shards.values()))]
        return sum(link.queued_bytes() for link in links)

    def last_error(self) -> str | None:
        return self._coordinator.last_error()

    def close(self, *, drain_seconds: float = 0.0) -> None:
        self._closing.set()
        for connection in self._shards.values():
            connection.retired.set()
        self._coordinator.close(drain_seconds=drain_seconds)
        for thread in self._threads:
            thread.join()
        self._events = queue.Queue()  # queued payloads hold shared memory

    def _next(self, timeout_seconds: float) -> tuple[_ShardConnection | None, LinkEvent | None]:
        if not self._threads:
            return None, self._coordinator.receive(timeout_seconds)
        try:
            return self._events.get(timeout=timeout_seconds)
        except queue.Empty:
            return None, None

    def _route(self, source: _ShardConnection | None, event: LinkEvent) -> bool:
        """Update the routing state for an event, and return whether the event should be passed to the learner."""
        shard_index = COORDINATOR if source is None else source.endpoint.shard_index
        if source is not None and source.retired.is_set():
            return False
        match event:
            case LinkUp():
                self._attach(self._router.on_up(shard_index))
            case LinkDown():
                self._router.on_down(shard_index)
            case Received(message=ms.ShardRoutes() as routes):
                self._follow(routes)
                return False
            case Received():
                if isinstance(event.message, ms.Welcome):
                    for unused in [index for index in self._shards if index >= event.message.syncer_shards]:
                        self._retire(unused)
                return self._router.accepts(shard_index, event.message)
        return source is None

    def _follow(self, routes: ms.ShardRoutes) -> None:
        if self._closing.is_set():
            return
        if not self._threads:
            self._start(threading.Thread(target=self._forward_coordinator, name="hf-diloco coordinator", daemon=True))
        for endpoint in routes.endpoints:
            index = endpoint.shard_index
            if index in self._shards and self._shards[index].endpoint != endpoint:
                self._retire(index)
            if index not in self._shards:
                self._shards[index] = _ShardConnection(endpoint, self._connect, self._events)
                self._start(self._shards[index])
        self._attach(self._router.on_routes(routes))

    def _retire(self, shard_index: int) -> None:
        self._shards.pop(shard_index).retired.set()
        self._router.on_down(shard_index)

    def _attach(self, messages: Mapping[int, ms.Attach]) -> None:
        for shard_index, message in messages.items():
            self._shards[shard_index].link.send(message, _IN_ORDER)

    def _start(self, thread: threading.Thread) -> None:
        thread.start()
        self._threads.append(thread)

    def _forward_coordinator(self) -> None:
        while not self._closing.is_set():
            if (event := self._coordinator.receive(_POLL_SECONDS)) is not None:
                self._events.put((None, event))
