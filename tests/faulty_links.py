"""In-process connections that delay, reorder and lose messages."""

from __future__ import annotations

import random
import threading
import time
from dataclasses import dataclass

from in_process import Arrivals, InProcessHub, InProcessLearnerLink
from torch import Tensor

from hf_diloco.core.messages import Message
from hf_diloco.links.base import LinkEvent, Received


@dataclass(frozen=True, kw_only=True)
class Weather:
    """Settings for random connection failures and message delays."""

    loss_chance: float = 0.0  # probability that a send drops the connection, losing all messages in flight
    max_down_seconds: float = 0.0  # time until it may reconnect
    max_delay_seconds: float = 0.0  # per message; later messages on the connection wait for it


class FaultyHub(InProcessHub):
    """An `InProcessHub` with fault injection. Use ``cut`` to drop a connection and ``heal`` to restore it.

    Args:
        seed: If given, control messages are randomly delivered before payloads that were sent earlier.
        weather: Settings for random connection failures and message delays. Requires ``seed``.
    """

    def __init__(self, *, seed: int | None = None, weather: Weather | None = None) -> None:
        self.rng = None if seed is None else random.Random(seed)
        self.weather = weather or Weather()
        self._is_cut: set[int] = set()
        self._down_until: dict[int, float] = {}
        super().__init__()

    def connect(self, learner_id: int, incarnation: str = "0") -> InProcessLearnerLink:
        return _FaultyLink(self, learner_id, incarnation)

    def cut(self, learner_id: int) -> None:
        with self._changed:
            self._is_cut.add(learner_id)
            self._take_down(learner_id, "cut by the test")

    def heal(self, learner_id: int) -> None:
        with self._changed:
            self._is_cut.discard(learner_id)
            for end in list(self._ends):
                self._bring_up(end)

    def _new_arrivals(self) -> Arrivals:
        return _LateArrivals(self._changed, self.rng, self.weather.max_delay_seconds)

    def _carry(self, learner_id: int, message: Message, payload: Tensor | None, *, up: bool) -> None:
        if self.rng and self.rng.random() < self.weather.loss_chance:
            self._down_until[learner_id] = time.monotonic() + self.rng.uniform(0.0, self.weather.max_down_seconds)
            self._take_down(learner_id, "lost at random")
        else:
            super()._carry(learner_id, message, payload, up=up)

    def _bring_up(self, end: InProcessLearnerLink) -> None:
        if end.learner_id not in self._is_cut and time.monotonic() >= self._down_until.get(end.learner_id, 0.0):
            super()._bring_up(end)


class _FaultyLink(InProcessLearnerLink):
    def receive(self, timeout_seconds: float) -> LinkEvent | None:
        """Receive an event, polling in short intervals to notice when the connection is restored."""
        deadline = time.monotonic() + timeout_seconds
        while True:
            left = max(deadline - time.monotonic(), 0.0)
            event = super().receive(min(left, self._hub.weather.max_down_seconds or left))
            if event is not None or time.monotonic() >= deadline:
                return event


class _LateArrivals(Arrivals):
    """An event queue that delays messages and sometimes delivers control messages before earlier payloads."""

    def __init__(self, changed: threading.Condition, rng: random.Random | None, max_delay_seconds: float) -> None:
        super().__init__(changed)
        self._rng, self._max_delay_seconds = rng, max_delay_seconds

    def put(self, event: LinkEvent) -> None:
        position = len(self._events)
        if self._rng and isinstance(event, Received):
            if self._max_delay_seconds:
                arrives_at = time.monotonic() + self._rng.uniform(0.0, self._max_delay_seconds)
                object.__setattr__(event, "arrives_at", arrives_at)  # the event is frozen
            while event.payload is None and position and self._may_overtake(event, self._events[position - 1]):
                if self._rng.random() < 0.5:
                    break
                position -= 1
        self._events.insert(position, event)
        self._changed.notify_all()

    @staticmethod
    def _may_overtake(event: LinkEvent, earlier: LinkEvent) -> bool:
        return event.learner_id != earlier.learner_id or (isinstance(earlier, Received) and earlier.payload is not None)

    def get(self, timeout_seconds: float) -> LinkEvent | None:
        deadline = time.monotonic() + timeout_seconds
        while True:
            now = time.monotonic()
            # connections whose first event is still delayed, which blocks the later ones
            waiting: dict[int, float] = {}
            for position, event in enumerate(self._events):
                if event.learner_id not in waiting:
                    if (arrives_at := getattr(event, "arrives_at", 0.0)) <= now:
                        return self._events.pop(position)
                    waiting[event.learner_id] = arrives_at
            if now >= deadline:
                return None
            self._changed.wait(min([deadline, *waiting.values()]) - now)
