"""Connections with latency, bandwidth and partitions, which follow the contract in `hf_diloco.links.base`.

The two ends of a broken connection notice it at different times, as they do when a heartbeat times out.
"""

import queue
from collections import Counter, defaultdict
from collections.abc import Callable
from typing import Any, NamedTuple

from torch import Tensor

from fault_simulation.disk import disk
from fault_simulation.scheduler import Process, current_process, scheduler
from fault_simulation.threads import Queue
from hf_diloco.links.base import LinkDown, LinkEvent, LinkUp, Received
from hf_diloco.links.inbox import LentReceived
from hf_diloco.protocol.messages import Message

_POISON = 0xA5  # overwrites released payloads, to expose any later read

Observer = Callable[[Process, Message, Tensor | None], None]  # gets the process that dialed, and what either end sends


class Quality(NamedTuple):
    """The properties of all links. Each connection is up to four times as fast."""

    latency_seconds: float
    bytes_per_second: float
    break_chance: float  # per message
    redial_seconds: float


class Network:
    """The listeners and connections of all simulated hosts."""

    def reset(self, quality: Quality, observe: Observer) -> None:
        self.quality = quality
        self.observe = observe
        self.listeners: dict[int, Listener] = {}  # by port
        self._cut_until: dict[str, float] = {}  # by process name
        self.slowdowns: dict[str, tuple[float, float]] = {}  # of the upload and download, by process name
        # These record what each dialing process has met, by its name.
        self.num_connections: Counter[str] = Counter()
        self.slowest_seconds_per_byte: dict[str, float] = defaultdict(float)

    def partition(self, name: str, seconds: float) -> None:
        """Cut a process off without telling either end."""
        self._cut_until[name] = scheduler.now + seconds
        for listener in self.listeners.values():
            for connection in listener.accepted.values():
                if name in (end.process.name for end in connection.ends):
                    connection.sever("no heartbeat", listener.timeout_seconds)
                    connection.ends[0].process.disturb(max(seconds, listener.timeout_seconds))

    def is_heard(self, learner: Process) -> bool:
        """Return whether a learner has a working connection to a coordinator that is not frozen or stalled."""
        return any(
            connection.ends[0].process is learner and not connection.is_severed
            for listener in self.listeners.values()
            if listener.process.name.endswith("/syncer") and listener.process.frozen_until <= scheduler.now
            if disk.stalled_until.get(listener.process, 0.0) <= scheduler.now
            for connection in listener.accepted.values()
        )

    def reaches(self, end: _End) -> bool:
        return end.is_open and scheduler.now >= self._cut_until.get(end.process.name, 0.0)


class _Connection:
    def __init__(self, dialer: Dialer, listener: Listener) -> None:
        self.learner_id = dialer.learner_id
        self.ends = dialer, listener
        self.is_severed = False
        self._slowness = scheduler.rng.uniform(0.25, 1.0)
        self._message_at = dict.fromkeys(self.ends, 0.0)  # last arrival without a payload, by sender
        self.drained_at = dict.fromkeys(self.ends, 0.0)  # last arrival of any kind
        network.num_connections[dialer.process.name] += 1

    def send(self, sender: _End, message: Message, payload: Tensor | None) -> None:
        quality = network.quality
        network.observe(self.ends[0].process, message, payload)
        if scheduler.rng.random() < quality.break_chance:
            self.sever("connection reset", quality.latency_seconds)
        arrives_at = scheduler.now + quality.latency_seconds * self._slowness * (0.5 + scheduler.rng.random())
        if payload is None:
            arrives_at = self._message_at[sender] = max(arrives_at, self._message_at[sender])
            event = Received(self.learner_id, message)
        else:
            seconds = self._slowness * payload.numel() / quality.bytes_per_second
            seconds *= network.slowdowns.get(self.ends[0].process.name, (1, 1))[sender is self.ends[1]]
            self._record_speed(seconds / max(payload.numel(), 1))
            arrives_at = max(arrives_at, self.drained_at[sender]) + seconds
            copy = payload.clone()
            event = LentReceived(self.learner_id, message, copy, [lambda: copy.fill_(_POISON)])
        self.drained_at[sender] = max(arrives_at, self.drained_at[sender])
        scheduler.call_at(arrives_at, self._deliver, self.ends[sender is self.ends[0]], event)

    def _record_speed(self, seconds_per_byte: float) -> None:
        name = self.ends[0].process.name
        network.slowest_seconds_per_byte[name] = max(network.slowest_seconds_per_byte[name], seconds_per_byte)

    def _deliver(self, receiver: _End, event: Received) -> None:
        if not self.is_severed:
            receiver.events.put((self, event))

    def sever(self, reason: str, notice_seconds: float) -> None:
        """Lose all messages in transit. Each end notices within ``notice_seconds``."""
        if not self.is_severed:
            self.is_severed = True
            for end in self.ends:
                noticed_at = scheduler.now + notice_seconds * scheduler.rng.uniform(0.7, 1.0)
                scheduler.call_at(noticed_at, end.on_down, self, reason)


class _End:
    def __init__(self) -> None:
        self.process = current_process()
        self.process.at_exit.append(self.close)
        self.is_open = False
        self.events = Queue()
        self.accepted: dict[int, _Connection] = {}  # by learner id
        self._announced: dict[int, _Connection] = {}  # those whose LinkUp the owner has received

    def on_up(self, connection: _Connection) -> None:
        self.accepted[connection.learner_id] = connection
        self.events.put((connection, LinkUp(connection.learner_id)))

    def on_down(self, connection: _Connection, reason: str) -> None:
        del self.accepted[connection.learner_id]
        self.events.put((connection, LinkDown(connection.learner_id, reason)))

    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        try:
            connection, event = self.events.get(timeout=max(timeout_seconds, 1e-6))  # polling takes time too
        except queue.Empty:
            return None
        if isinstance(event, LinkUp):
            self._announced[event.learner_id] = connection
        return event

    def close(self, *, drain_seconds: float = 0.0) -> None:
        self.is_open = False
        if drain_seconds and self.accepted:
            drained_at = max(connection.drained_at[self] for connection in self.accepted.values())
            scheduler.sleep(min(drained_at - scheduler.now, drain_seconds))
        for connection in self.accepted.values():
            connection.sever("connection closed", network.quality.latency_seconds)


class Listener(_End):
    """Takes the place of `NetworkSyncerLinks`."""

    def __init__(self, host: str, port: int, token: str, *, link_timeout_seconds: float, **_: Any) -> None:
        super().__init__()
        self.address = f"{host}:{port}"
        self.timeout_seconds = link_timeout_seconds
        self._port = port

    def open(self) -> None:
        self.is_open = True
        network.listeners[self._port] = self

    def send(self, learner_ids: list[int], message: Message, payload: Tensor | None = None) -> None:
        for learner_id in learner_ids:
            if connection := self._announced.get(learner_id):
                connection.send(self, message, payload)

    def drop(self, learner_id: int, reason: str) -> None:
        if connection := self._announced.get(learner_id):
            connection.sever(reason, 0.0)


class Dialer(_End):
    """Takes the place of `NetworkLearnerLink`."""

    def __init__(self, host: str, port: int, token: str, learner_id: int, incarnation: str, **_: Any) -> None:
        super().__init__()
        self.host = host
        self.learner_id = learner_id
        self._port = port

    def open(self) -> None:
        self.is_open = True
        self._dial()

    def _dial(self) -> None:
        listener = network.listeners.get(self._port)
        is_free = listener is not None and self.learner_id not in listener.accepted
        if is_free and network.reaches(self) and network.reaches(listener):
            connection = _Connection(self, listener)
            listener.on_up(connection)
            self.on_up(connection)
        elif self.is_open:
            if not network.reaches(self) or (
                listener is not None and listener.is_open and not network.reaches(listener)
            ):
                self.process.disturb(network.quality.redial_seconds)
            self._dial_later()

    def _dial_later(self) -> None:
        scheduler.call_at(scheduler.now + network.quality.redial_seconds * scheduler.rng.uniform(0.5, 1), self._dial)

    def on_down(self, connection: _Connection, reason: str) -> None:
        super().on_down(connection, reason)
        self._dial_later()

    def send(self, message: Message, payload: Tensor | None = None) -> None:
        if connection := self._announced.get(self.learner_id):
            connection.send(self, message, payload)

    def queued_bytes(self) -> int:
        """Return 1 while anything is in transit, which never counts as a full queue."""
        return int(any(connection.drained_at[self] > scheduler.now for connection in self.accepted.values()))

    def last_error(self) -> str | None:
        return None if self.accepted else "no connection"


network = Network()
