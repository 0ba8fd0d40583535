"""The parts of `threading`, `queue` and `concurrent.futures` that hf-diloco uses, built on the scheduler."""

import queue
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from functools import partial
from typing import Any

from greenlet import getcurrent

from fault_simulation.scheduler import Process, Task, current_process, scheduler


class Waiters:
    """Threads that wait for a change. This needs no lock, because threads only switch where they wait."""

    def __init__(self) -> None:
        self._tasks: list[Task] = []

    def wait(self, timeout: float | None = None) -> bool:
        task = getcurrent()
        self._tasks.append(task)
        scheduler.sleep(timeout)
        if task not in self._tasks:
            return True
        self._tasks.remove(task)
        return False

    def wait_for(self, predicate: Callable[[], Any], timeout: float | None = None) -> Any:
        deadline = None if timeout is None else scheduler.now + timeout
        while not (result := predicate()) and (deadline is None or scheduler.now < deadline):
            self.wait(None if deadline is None else deadline - scheduler.now)
        return result

    def notify_all(self) -> None:
        while self._tasks:
            scheduler.wake(self._tasks.pop())


class Lock:
    """A reentrant lock."""

    def __init__(self) -> None:
        self.depth = 0
        self._owner: Task | None = None
        self._waiters = Waiters()

    def acquire(self) -> bool:
        while self.depth and self._owner is not getcurrent():
            self._waiters.wait()
        self._owner = getcurrent()
        self.depth += 1
        return True

    def release(self, *_: object) -> None:
        self.depth -= 1
        self._waiters.notify_all()

    __enter__, __exit__ = acquire, release


class ModuleLock:
    """A lock in a global variable. Each process has its own, so one that is killed with it blocks no other."""

    def __init__(self) -> None:
        self._locks: defaultdict[Process, Lock] = defaultdict(Lock)

    def __enter__(self) -> None:
        self._locks[current_process()].acquire()

    def __exit__(self, *_: object) -> None:
        self._locks[current_process()].release()


class Condition(Waiters):
    def __init__(self, lock: Lock | None = None) -> None:
        super().__init__()
        self._lock = lock or Lock()

    def __enter__(self) -> None:
        self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    def wait(self, timeout: float | None = None) -> bool:
        depth, self._lock.depth = self._lock.depth, 1
        self._lock.release()
        was_notified = super().wait(timeout)
        self._lock.acquire()
        self._lock.depth = depth
        return was_notified


class Event:
    def __init__(self) -> None:
        self._is_set = False
        self._waiters = Waiters()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self._waiters.notify_all()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        return self._waiters.wait_for(self.is_set, timeout)


class Queue:
    def __init__(self) -> None:
        self._items: deque[Any] = deque()
        self._waiters = Waiters()

    def put(self, item: Any) -> None:
        self._items.append(item)
        self._waiters.notify_all()

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        if not self._items and not self._waiters.wait_for(self.qsize, timeout if block else 0):
            raise queue.Empty
        return self._items.popleft()

    def get_nowait(self) -> Any:
        return self.get(block=False)

    def qsize(self) -> int:
        return len(self._items)


class Thread:
    def __init__(
        self, target: Any = None, args: Any = (), name: str = "", daemon: bool = True, process: Process | None = None
    ) -> None:
        self.name = name
        self._target, self._args = target, args
        self._process = process or current_process()
        self._has_started = False
        self._ended = Event()

    def run(self) -> None:
        self._target(*self._args)

    def start(self) -> None:
        def work() -> None:
            self.run()
            self._ended.set()

        self._has_started = True
        self._process.main_thread = self._process.main_thread or self
        scheduler.spawn(work, self._process, self)

    def is_alive(self) -> bool:
        return self._has_started and not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)


class Executor:
    """A `ThreadPoolExecutor` with one worker."""

    def __init__(self, max_workers: int = 1, thread_name_prefix: str = "") -> None:
        self._last: Thread | None = None

    def __enter__(self) -> Executor:
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()

    def map(self, function: Callable[..., Any], *iterables: Iterable[Any]) -> Iterable[Any]:
        return map(function, *iterables, strict=False)

    def submit(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        previous = self._last

        def work() -> None:
            if previous is not None:
                previous.join()
            _complete(future, partial(function, *args, **kwargs))

        self._last = Thread(work)
        self._last.start()
        return future

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        if wait and self._last is not None:
            self._last.join()


class InlineExecutor(Executor):
    """Runs each function at once, so that its caller never waits, not even in the finalizer of a generator."""

    def submit(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        _complete(future, partial(function, *args, **kwargs))
        return future


def _complete(future: Future[Any], function: Callable[[], Any]) -> None:
    try:
        future.set_result(function())
    except Exception as error:
        future.set_exception(error)


def wait_for_futures(futures: Iterable[Future[Any]], timeout: float | None = None) -> None:
    futures, waiters = list(futures), Waiters()
    for future in futures:
        future.add_done_callback(lambda _: waiters.notify_all())
    waiters.wait_for(lambda: all(future.done() for future in futures), timeout)
