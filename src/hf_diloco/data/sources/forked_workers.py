"""Starts DataLoader workers by a fork, instead of from the fork server that Python uses by default on Linux."""

import contextlib
import multiprocessing
from collections.abc import Iterator


@contextlib.contextmanager
def forked_workers() -> Iterator[None]:
    """Fork new workers, unless a DataLoader has its own ``multiprocessing_context`` or the script has chosen ``spawn``.

    A worker from the fork server imports the script again, which takes seconds each time that the data is read anew.
    The server also dies if the whole job receives SIGTERM, and its workers then exit whatever their own handlers do.
    """
    if multiprocessing.get_start_method() != "forkserver":
        yield
        return
    multiprocessing.set_start_method("fork", force=True)
    try:
        yield
    finally:
        multiprocessing.set_start_method("forkserver", force=True)
