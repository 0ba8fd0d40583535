"""Serializes ``main_process_first()`` blocks across the learners on one host.

These blocks let one process fill a cache that the other processes then read. Every learner has its own main process,
so without a lock several learners would write to the cache at the same time.
"""

import contextlib
import functools
import hashlib
import os
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from wrapt import register_post_import_hook

from hf_diloco.integrations.shared.setup import joined
from hf_diloco.integrations.shared.setup.refusals import say
from hf_diloco.systems import fcntl

_HOLDER = "HF_DILOCO_TURN_HOLDER"  # set while the lock is held, so nested blocks and child processes skip it


def take_turns_in_main_process_blocks() -> None:
    """Patch ``main_process_first()`` in Transformers and Accelerate to run in one learner at a time."""
    register_post_import_hook(_patch_transformers, "transformers.training_args")
    register_post_import_hook(_patch_accelerate, "accelerate.state")


def _patch_transformers(module: Any) -> None:
    arguments = module.TrainingArguments
    arguments.main_process_first = contextlib.contextmanager(_in_turn(arguments.main_process_first))


def _patch_accelerate(module: Any) -> None:
    state = module.PartialState  # main_process_first and local_main_process_first delegate to this generator
    state._goes_first = _in_turn(contextlib.contextmanager(state._goes_first))


def _in_turn(original: Any) -> Any:
    @functools.wraps(original)
    def block(self: Any, *args: Any, **kwargs: Any) -> Iterator[None]:
        # Only one rank takes the lock, after the barrier, so it never waits for other ranks while holding it.
        with original(self, *args, **kwargs), turn() if self.local_process_index == 0 else contextlib.nullcontext():
            yield

    return block


@contextlib.contextmanager
def turn() -> Iterator[None]:
    """Hold a lock shared by the run's learners on this host, until the block exits or this process joins the run."""
    with contextlib.ExitStack() as stack:
        if (syncer := os.environ.get("HF_DILOCO_SYNCER")) and _HOLDER not in os.environ:
            name = f"hf-diloco-{os.getuid()}-{hashlib.sha256(syncer.encode()).hexdigest()[:16]}.lock"
            with contextlib.suppress(OSError):  # without locks, every learner runs the block as it would alone
                stack.enter_context(_lock(Path(tempfile.gettempdir(), name)))
            os.environ[_HOLDER] = "1"
            stack.callback(os.environ.pop, _HOLDER, None)
            joined.until_joined.callback(stack.close)  # joining waits for the other learners
        yield


@contextlib.contextmanager
def _lock(path: Path) -> Iterator[None]:
    """Lock a file and delete it on exit. Uses a POSIX lock, so that forked children cannot keep it locked."""
    has_reported = False
    while True:
        with open(os.open(path, os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW, 0o600), "wb") as file:
            try:
                fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError, PermissionError:
                if not has_reported:
                    has_reported = True
                    say("waiting for another learner's main_process_first() block.")
                fcntl.lockf(file, fcntl.LOCK_EX)
            if os.fstat(file.fileno()).st_nlink:  # otherwise the previous holder removed it meanwhile
                try:
                    yield
                finally:
                    path.unlink(missing_ok=True)
                return
