"""Keeps the thread pool of ``tokenizers`` out of a process that forks DataLoader workers."""

import contextlib
import os
from collections.abc import Iterator

_VARIABLE = "TOKENIZERS_PARALLELISM"


@contextlib.contextmanager
def without_tokenizer_threads() -> Iterator[None]:
    """Tokenize on one thread while the training process runs code that the script leaves to its workers.

    A worker that is forked after the pool has started inherits it without its threads. If the variable is true, the
    worker then waits for them forever, and if it is unset, the worker loses its parallelism.
    """
    previous = os.environ.get(_VARIABLE)
    os.environ[_VARIABLE] = "false"
    try:
        yield
    finally:
        if previous is None:
            os.environ.pop(_VARIABLE, None)
        else:
            os.environ[_VARIABLE] = previous
