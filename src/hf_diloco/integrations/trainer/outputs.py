"""Delivers what a script saves after training to its ``output_dir`` and to the Hub."""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import filecmp
import functools
import inspect
import logging
import os
import re
import shutil
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
from transformers import Trainer

from hf_diloco.errors import DiLoCoError
from hf_diloco.integrations.trainer.directories import is_assigned

logger = logging.getLogger(__name__)

_PER_LEARNER = re.compile(r"checkpoint-\d+|runs|wandb")
_WEIGHTS = re.compile(r"model(-\d+-of-\d+)?\.safetensors(\.index\.json)?")
_CLOCK_SLACK_SECONDS = 2.0  # start times of processes and modification times of files are rounded


class Outputs:
    """Copies a learner's results from ``output_dir/learner-N`` to ``output_dir``, and lets one learner upload them.

    Results are copied after each ``save_model()``, and at exit for files that the script writes in other ways. Every
    learner copies, so each machine has the model regardless of which learners survive.

    Args:
        trainer: A Trainer whose ``args.output_dir`` is the learner's directory. Its methods for saving are wrapped.
    """

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = weakref.proxy(trainer)  # a discarded Trainer must release its connection immediately
        self._args = trainer.args
        self._own = Path(trainer.args.output_dir or ".").absolute()
        self._writes = trainer.args.should_save
        self._pushes = self._has_result = self._is_global = self._uploads = False
        self._began_ns = 0
        self._handled: dict[Path, int] = {}  # modification times of the learner's files that need no copy
        self._replaceable: dict[Path, int] = {}  # ... and of the files in output_dir that no other learner wrote
        self._wrap(trainer, "save_model", self._save_model)
        self._wrap(trainer, "push_to_hub", self._push_to_hub)
        self._wrap(trainer, "create_model_card", self._create_model_card)

    @classmethod
    def begin(cls, trainer: Trainer) -> Outputs:
        """Suspend copies and uploads while the Trainer trains, because its checkpoints hold local parameters."""
        self = _of_trainer[trainer] = _of_trainer.get(trainer) or cls(trainer)
        self._own = Path(trainer.args.output_dir or ".").absolute()
        self._pushes = self._pushes or trainer.args.push_to_hub
        trainer.args.push_to_hub = self._has_result = self._is_global = self._uploads = False
        started_ns = (psutil.Process().create_time() - _CLOCK_SLACK_SECONDS) * 1e9
        self._handled = {name: written for name, written in self._results().items() if written < started_ns}
        self._began_ns = self._now_ns()
        return self

    def end(self, *, is_global: bool, uploads: bool) -> None:
        """Enable copies and uploads after training.

        Args:
            is_global: Whether the model holds the final global parameters.
            uploads: Whether the syncer chose this learner to upload the model.
        """
        self._has_result = True
        self._is_global = is_global
        self._uploads = is_global and uploads
        self._args.push_to_hub = self._pushes
        self._pushes = False
        atexit.register(self.copy_results)

    def copy_results(self) -> None:
        """Copy new and changed results to ``output_dir``, replacing each file atomically.

        Raises:
            DiLoCoError: A file cannot be written.
        """
        if not (self._has_result and self._writes and is_assigned(self._own)):
            return
        results = {name: written for name, written in self._results().items() if self._handled.get(name) != written}
        try:
            with self._lock():
                copied = [name for name in results if self._copy(name)]
                for directory in {name.parent for name in copied if _WEIGHTS.fullmatch(name.name)}:
                    self._remove_stale_weights(directory, results)
        except OSError as error:
            raise DiLoCoError(
                f"The results could not be copied to {self._own.parent}: {error}. They are intact in {self._own}."
            ) from error
        self._handled.update(results)

    def _results(self) -> dict[Path, int]:
        """Relative path and modification time of the learner's files, except checkpoints and logs."""
        found = {}
        for entry in self._own.glob("*"):
            if not _PER_LEARNER.fullmatch(entry.name):
                for path in filter(Path.is_file, [entry, *entry.rglob("*")]):
                    with contextlib.suppress(FileNotFoundError):  # a temporary file of another rank
                        found[path.relative_to(self._own)] = path.stat().st_mtime_ns
        return found

    def _now_ns(self) -> int:
        """The time on the file system's clock, which can differ from this machine's."""
        with contextlib.suppress(OSError):
            os.utime(self._own)
            return self._own.stat().st_mtime_ns
        return 0

    def _copy(self, name: Path) -> bool:
        source = self._own / name
        target = self._own.parent / name
        if target.exists():
            written = target.stat().st_mtime_ns
            if not self._is_global and written >= self._began_ns and written != self._replaceable.get(name):
                return False  # a learner that stopped early must not replace the global model
            if filecmp.cmp(source, target, shallow=False):
                return True
        target.parent.mkdir(parents=True, exist_ok=True)
        temporary = target.with_name(f".{target.name}.{self._own.name}")
        try:
            shutil.copy(source, temporary)
            temporary.replace(target)
        finally:
            temporary.unlink(missing_ok=True)
        self._replaceable[name] = target.stat().st_mtime_ns
        return True

    def _remove_stale_weights(self, directory: Path, results: dict[Path, int]) -> None:
        """An earlier model's single file would take precedence over the new model's shards."""
        for path in (self._own.parent / directory).iterdir():
            if _WEIGHTS.fullmatch(path.name) and directory / path.name not in results:
                path.unlink(missing_ok=True)

    @contextlib.contextmanager
    def _lock(self) -> Iterator[None]:
        """Exclude the other learners that share ``output_dir``, if the file system supports locks."""
        with contextlib.ExitStack() as stack:
            with contextlib.suppress(OSError):
                descriptor = os.open(self._own.parent, os.O_RDONLY)
                stack.callback(os.close, descriptor)
                fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield

    def _wrap(self, trainer: Trainer, name: str, wrapper: Callable[..., Any]) -> None:
        reference = weakref.ref(trainer)
        override = vars(trainer).get(name)
        function = getattr(type(trainer), name)

        def method(*args: Any, **kwargs: Any) -> Any:
            return wrapper(override or functools.partial(function, reference()), *args, **kwargs)

        setattr(trainer, name, method)

    def _save_model(self, save_model: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = save_model(*args, **kwargs)
        self.copy_results()
        return result

    def _push_to_hub(self, push_to_hub: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = None
        if self._uploads or not self._trainer.is_world_process_zero():  # other ranks only take part in saving
            result = push_to_hub(*args, **kwargs)
        else:
            self._trainer.save_model(_internal_call=True)
            if self._is_global:
                logger.info("Skipping push_to_hub: the syncer did not choose this learner to upload the model.")
            else:
                logger.warning(
                    "Skipping push_to_hub: this learner does not hold the final global model. A learner that finishes "
                    "the run uploads it. If none does, run `hf upload REPOSITORY RUN_DIR/model`."
                )
        self.copy_results()
        return result

    def _create_model_card(self, create_model_card: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not args and "model_name" in inspect.signature(create_model_card).parameters:
            kwargs["model_name"] = kwargs.get("model_name") or self._own.parent.name
        return create_model_card(*args, **kwargs)


_of_trainer: weakref.WeakKeyDictionary[Trainer, Outputs] = weakref.WeakKeyDictionary()
