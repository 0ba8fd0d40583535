"""Prevents conflicts when the Accelerate scripts of several learners save a model to the same path."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from torch import nn

from hf_diloco.integrations.shared.overrides import Override
from hf_diloco.integrations.shared.results import Result
from hf_diloco.integrations.shared.saves import SaveGuard


class LoopOutputs:
    """Patches ``save_pretrained``, ``save_model``, ``accelerator.save`` and ``torch.save`` to avoid save conflicts.

    Files are replaced atomically. The priority returned by ``result()`` decides whether a file may be overwritten, so
    that the local model of one learner never replaces the global model saved by another.
    """

    def __init__(self, accelerator: Accelerator, learner_id: int | None, result: Callable[[], Result]) -> None:
        models = nn.ModuleList(accelerator._models)
        self._guard = SaveGuard(models, learner_id, result, is_writer=accelerator.is_main_process)
        self._saver: tuple[int, int] | None = os.getpid(), threading.get_ident()  # not a dataloader worker
        self._overrides = [
            Override(accelerator, "save_model", self._save_model),
            Override(accelerator, "save", self._save_file),
            Override(torch, "save", self._save_file),
        ]

    @contextlib.contextmanager
    def unguarded(self) -> Iterator[None]:
        """Let ``torch.save`` and ``accelerator.save`` write directly, for directories that only this learner uses."""
        saver = self._saver
        self._saver = None
        try:
            yield
        finally:
            self._saver = saver

    def close(self) -> None:
        """Restore the original save functions."""
        self._guard.close()
        for override in self._overrides:
            override.remove()

    def _save_model(self, save: Callable[..., Any], model: Any, save_directory: Any, *args: Any, **kwargs: Any) -> Any:
        return self._guard.save(lambda directory: save(model, directory, *args, **kwargs), save_directory)

    def _save_file(self, save: Callable[..., Any], obj: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        holds_weights = isinstance(obj, Mapping | nn.Module) and isinstance(f, str | os.PathLike)
        if not holds_weights or self._saver != (os.getpid(), threading.get_ident()) or not Path(f).parent.is_dir():
            return save(obj, f, *args, **kwargs)
        path = Path(f)
        return self._guard.save(lambda directory: save(obj, Path(directory, path.name), *args, **kwargs), path.parent)
