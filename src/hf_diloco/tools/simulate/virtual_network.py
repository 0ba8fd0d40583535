"""The clock and the links of a run in virtual time."""

import heapq
import itertools
import math
import random
from collections.abc import Callable
from dataclasses import dataclass

from torch import Tensor

from hf_diloco.core.settings import require
from hf_diloco.errors import DiLoCoError


class Agenda:
    """Runs actions in the order of their virtual times."""

    def __init__(self) -> None:
        self.now = 0.0
        self._queue: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()

    def at(self, time: float, action: Callable[[], None]) -> None:
        """Schedule an action at the given virtual time."""
        heapq.heappush(self._queue, (time, next(self._order), action))

    def after(self, seconds: float, action: Callable[[], None]) -> None:
        """Schedule an action after a delay."""
        self.at(self.now + seconds, action)

    def advance(self, until: float) -> bool:
        """Run the next action if it is due by ``until``, and return whether it was."""
        if not self._queue:
            raise DiLoCoError(f"The simulated run is stuck at {self.now:.1f} s: nothing is left to happen.")
        if self._queue[0][0] > until:
            return False
        self.now, _, action = heapq.heappop(self._queue)
        action()
        return True


class Worker:
    """A thread in virtual time, which does one job after another."""

    def __init__(self, agenda: Agenda) -> None:
        self._agenda = agenda
        self._busy_until = -math.inf

    def submit(self, seconds: float, on_done: Callable[[], None] = lambda: None) -> None:
        """Queue a job. If it takes no time and the worker is idle, it is done when this returns."""
        if not seconds and self._busy_until < self._agenda.now:
            on_done()
            return
        self._busy_until = max(self._busy_until, self._agenda.now) + seconds
        self._agenda.at(self._busy_until, on_done)


@dataclass(frozen=True, kw_only=True)
class Speed:
    """The step time and network connection of a simulated learner."""

    step_seconds: float = 1.0
    link_seconds: float = 0.1  # one-way latency, independent of message size
    bytes_per_second: float = math.inf  # of payloads, at the size that the model stands for
    upload_bytes_per_second: float | None = None  # if it differs from the download rate
    jitter: float = 0.0  # each step and transfer takes up to this fraction more or less time
    fixed_share: float = 0.05  # This share of `step_seconds` remains however small the learner's part of the batch is.

    def __post_init__(self) -> None:
        require(self, "bytes_per_second", self.bytes_per_second > 0, "above 0")
        upload = self.upload_bytes_per_second
        require(self, "upload_bytes_per_second", upload is None or upload > 0, "above 0")
        require(self, "fixed_share", 0 <= self.fixed_share <= 1, "between 0 and 1")
        require(self, "jitter", 0 <= self.jitter < 1, "at least 0 and below 1")

    def seconds_for(self, batch_share: float) -> float:
        """Return the duration of a step that has a part of the script's batches."""
        return self.step_seconds * (1 - (1 - batch_share) * (1 - self.fixed_share))

    def vary(self, seconds: float, generator: random.Random) -> float:
        """Return a duration with jitter applied."""
        return seconds * (1 + generator.uniform(-self.jitter, self.jitter))


class Channel:
    """One direction of a connection. Payloads queue for its bandwidth, and other messages may overtake them."""

    def __init__(self, generator: random.Random, *, is_upload: bool, size_factor: float = 1.0) -> None:
        self._size_factor = size_factor
        self._generator = generator
        self._is_upload = is_upload
        self._busy_until = 0.0

    def arrival_time(self, now: float, payload: Tensor | None, speed: Speed) -> float:
        """Queue a message that is sent at ``now``, and return when it arrives."""
        if payload is None:
            return now + speed.link_seconds
        if not payload.nbytes:
            return max(self._busy_until, now) + speed.link_seconds
        upload_rate = speed.upload_bytes_per_second or speed.bytes_per_second
        rate = upload_rate if self._is_upload else speed.bytes_per_second
        seconds = self._size_factor * payload.nbytes / rate
        self._busy_until = max(self._busy_until, now) + speed.vary(seconds, self._generator)
        return self._busy_until + speed.link_seconds
