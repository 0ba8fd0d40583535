"""A thread pool in which the calling thread also runs tasks."""

import queue
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import suppress

from hf_diloco.systems import after_fork


class Pool:
    """A pool of ``num_threads`` threads, one of which is the calling thread. Worker threads are started lazily.

    Unlike ``ThreadPoolExecutor``, this pool still works after a fork and during interpreter shutdown, when a learner
    may need to send its last updates.
    """

    def __init__(self, num_threads: int) -> None:
        self.num_threads = num_threads
        self._forget_threads()
        after_fork(self._forget_threads)

    def map[Item, Result](self, function: Callable[[Item], Result], items: Sequence[Item]) -> Iterator[Result]:
        """Apply ``function`` in parallel and yield the results in order. Closing the iterator cancels pending tasks."""
        num_helpers = self._start_threads(min(self.num_threads, len(items)) - 1)
        if num_helpers < 1:
            yield from map(function, items)
            return
        tasks: list[tuple[Future[Result], Item]] = [(Future(), item) for item in items]
        pending = deque(tasks)

        def run_next() -> bool:
            try:
                future, item = pending.popleft()
            except IndexError:
                return False
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(item))
                except BaseException as error:
                    future.set_exception(error)
            return True

        for _ in range(num_helpers):
            self._jobs.put(run_next)
        try:
            for future, _ in tasks:
                while not future.done() and run_next():
                    pass
                yield future.result()
        finally:
            if running := [future for future, _ in tasks if not (future.done() or future.cancel())]:
                wait(running)

    def _forget_threads(self) -> None:
        self._jobs: queue.SimpleQueue[Callable[[], bool]] = queue.SimpleQueue()
        self._num_started = 0

    def _start_threads(self, num_wanted: int) -> int:
        with suppress(RuntimeError):  # the process is at its thread limit or is exiting
            while self._num_started < num_wanted:
                threading.Thread(target=self._work, name="hf-diloco kernels", daemon=True).start()
                self._num_started += 1
        return min(num_wanted, self._num_started)

    def _work(self) -> None:
        while True:
            run_next = self._jobs.get()
            while run_next():
                pass
            del run_next  # it refers to the task's tensors
