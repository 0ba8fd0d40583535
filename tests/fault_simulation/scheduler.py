"""Runs the threads of simulated processes one at a time, in virtual time and in an order that a seed decides."""

import heapq
import itertools
import math
import random
import traceback
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from greenlet import getcurrent, greenlet

_MAX_SWITCHES = 400_000  # a run needs about 10,000, so more means that something waits in a busy loop

# Freeing the task of a killed process would run its `finally` blocks, which a real kill does not.
_unfinished: set[Task] = set()


@dataclass(eq=False)
class Process:
    """The state that an operating system keeps for a process."""

    name: str
    pid: int
    is_alive: bool = True
    ended_at: float = math.inf
    was_signalled: bool = False
    frozen_until: float = 0.0
    disturbed_until: float = 0.0  # when the last fault or pause that kept it from merges ended
    main_thread: Any = None
    handlers: dict[int, Any] = field(default_factory=dict)  # by signal
    at_exit: list[Callable[[], object]] = field(default_factory=list)
    before_write: Callable[[str], None] = lambda _: None
    output: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)  # logged ones, which a command prints too

    def disturb(self, seconds: float) -> None:
        self.disturbed_until = max(self.disturbed_until, scheduler.now + seconds)

    def kill(self) -> None:
        """End all threads where they are. This does not return if one of them calls it."""
        if self.is_alive:
            self.is_alive = False
            self.ended_at = scheduler.now
            for release in self.at_exit:
                release()
        if current_process() is self:
            scheduler.sleep(None)


class Task(greenlet):
    """The stack of one thread."""

    process: Process
    thread: Any
    num_wakeups = 0


class Scheduler:
    """The virtual clock and its timers. A thread runs without interruption until it waits."""

    def __init__(self) -> None:
        self.reset(0)

    def reset(self, seed: int | str) -> None:
        self.now = 0.0
        self.rng = random.Random(f"{seed} schedule")
        self.log: list[tuple[float, bool, str]] = []  # the time, whether it is a detail, and the text
        self.problems: list[str] = []
        # These violations are no problems, because the manual states them.
        self.limits: list[str] = []
        self.applied: set[str] = set()  # see `applicability`
        self.processes: dict[int, Process] = {}
        self._timers: list[tuple[float, int, Callable[..., object], tuple[Any, ...]]] = []
        self._numbers = itertools.count()
        self._root = getcurrent()
        self.restart_count()

    def restart_count(self) -> None:
        """Count the thread switches from zero, so that a long, intended wait is not taken for a busy loop."""
        self._num_switches = 0

    def note(self, text: str, *, is_detail: bool = False) -> None:
        self.log.append((self.now, is_detail, text))

    def fail(self, problem: str) -> None:
        """Record a violation, which ends the simulation when the current thread next waits."""
        self.problems.append(problem)

    def new_process(self, name: str) -> Process:
        process = Process(name, pid=1000 + len(self.processes))
        self.processes[process.pid] = process
        return process

    def spawn(self, work: Callable[[], object], process: Process, thread: Any) -> None:
        def run() -> None:
            try:
                work()
            except Exception as error:
                self.fail(f"crash: {error!r} in {process.name}\n{traceback.format_exc()}")
            _unfinished.remove(task)

        task = Task(run, self._root)
        task.process, task.thread = process, thread
        _unfinished.add(task)
        self.wake(task)

    def call_at(self, when: float, function: Callable[..., object], *args: Any) -> None:
        """Call a function, which must not wait. Calls for the same time keep their order."""
        heapq.heappush(self._timers, (when, next(self._numbers), function, args))

    def wake(self, task: Task, seconds: float = 0.0) -> None:
        """End a task's current wait. A small random delay varies the order of threads that are ready together."""
        self.call_at(self.now + max(seconds, 0.0) + 1e-4 * self.rng.random(), self._resume, task, task.num_wakeups)

    def sleep(self, seconds: float | None) -> None:
        """Suspend the current thread for this long, or until it is woken."""
        if seconds is not None:
            self.wake(getcurrent(), seconds)
        self._root.switch()

    def _resume(self, task: Task, num_wakeups: int) -> None:
        if task.num_wakeups != num_wakeups or not task.process.is_alive:
            return
        if task.process.frozen_until > self.now:
            self.wake(task, task.process.frozen_until - self.now)
        else:
            task.num_wakeups += 1
            task.switch()

    def run(self, main: Process) -> None:
        """Advance the time until ``main`` exits or a problem is found."""
        while self._num_switches < _MAX_SWITCHES:
            self._num_switches += 1
            if not main.is_alive or self.problems:
                return
            if not self._timers:
                self.fail("end: all threads wait for each other")
                return
            self.now, _, function, args = heapq.heappop(self._timers)
            function(*args)
        self.fail(f"end: the run is still busy after {_MAX_SWITCHES:,} thread switches")


def current_process() -> Process | None:
    return getattr(getcurrent(), "process", None)


scheduler = Scheduler()
