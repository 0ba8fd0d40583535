"""Keeps each BLAS call on one thread, so that its rounding does not depend on the number of threads."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch

MapTasks = Callable[[Callable[[Any], Any], Sequence[Any]], Iterable[Any]]  # like `map`, but may use a pool of threads


@contextmanager
def single_thread() -> Iterator[None]:
    """Temporarily limit the BLAS calls of this thread to one thread."""
    num_threads = torch.get_num_threads()
    if num_threads == 1:
        yield
        return
    torch.set_num_threads(1)
    try:
        yield
    finally:
        torch.set_num_threads(num_threads)


def run_tasks[Task, Result](
    function: Callable[[Task], Result], tasks: Sequence[Task], map_tasks: MapTasks
) -> list[Result]:
    """Return the results of ``function`` for all tasks, each of which runs with the limit of :func:`single_thread`."""

    def run(task: Task) -> Result:
        # MKL and OpenMP keep a limit for each thread, and a thread of the pool does not inherit the caller's.
        if torch.get_num_threads() != 1:
            torch.set_num_threads(1)
        return function(task)

    with single_thread():
        return list(map_tasks(run, tasks))
