"""Prevents conflicts when the Accelerate scripts of several learners save a model to the same path."""

import os
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from accelerate import Accelerator
from torch import nn

from hf_diloco.integrations.shared.overrides import Hooks
from hf_diloco.integrations.shared.saving.missed_training import MissedTraining, Weights, plain_name
from hf_diloco.integrations.shared.saving.results import Result
from hf_diloco.integrations.shared.saving.saves import SaveGuard


class LoopOutputs:
    """Stages the saves of a loop's models, so that one learner's local model never replaces another's global model.

    This covers ``save_pretrained``, ``accelerator.save_model``, ``accelerator.save`` and ``torch.save``. Files without
    weights of the prepared models are written directly.

    Attributes:
        guard: The guard that stages the saves.
    """

    def __init__(
        self,
        accelerator: Accelerator,
        learner_id: int | None,
        result: Callable[[], Result],
        missed: MissedTraining,
        hooks: Hooks,
    ) -> None:
        models = nn.ModuleList(accelerator._models)
        self._run_result = result
        self._has_loaded_local = False
        self.guard = SaveGuard(
            models,
            learner_id,
            self._result,
            is_writer=accelerator.is_main_process,
            with_copies=True,
            check=missed.check,
        )
        self._names = {plain_name(name) for model in models for name, _ in model.named_parameters()}
        self._saver = os.getpid(), threading.get_ident()  # not a dataloader worker
        hooks.callback(self.guard.close)
        hooks.override(accelerator, "save_model", self._save_model)
        hooks.override(accelerator, "save", self._save_file)
        hooks.override(torch, "save", self._save_file)

    def after_load(self, *, is_global: bool) -> None:
        """Record that the script has loaded a checkpoint after training, such as its best one."""
        self._has_loaded_local = not is_global
        self.guard.training_stopped()

    def _result(self) -> Result:
        result = self._run_result()
        return result._replace(is_global=result.is_global and not self._has_loaded_local)

    def _save_model(self, save: Callable[..., Any], model: Any, save_directory: Any, *args: Any, **kwargs: Any) -> Any:
        return self.guard.save(lambda directory: save(model, directory, *args, **kwargs), save_directory, model)

    def _save_file(self, save: Callable[..., Any], obj: Any, f: Any, *args: Any, **kwargs: Any) -> Any:
        is_saver = self._saver == (os.getpid(), threading.get_ident())
        weights = self._weights_in(obj) if is_saver and isinstance(f, str | os.PathLike) else None
        if weights is None:
            return save(obj, f, *args, **kwargs)
        path = Path(f).resolve()
        # An empty file is a temporary file, a pipe or a device, which the script may hold open.
        if not path.parent.is_dir() or (path.exists() and not path.stat().st_size):
            return save(obj, f, *args, **kwargs)
        return self.guard.save(
            lambda directory: save(obj, Path(directory, path.name), *args, **kwargs), path.parent, weights
        )

    def _weights_in(self, obj: Any, depth: int = 2) -> Weights | None:
        """Return the weights if ``obj`` is a model or its state dict, or a checkpoint dict that contains one."""
        if isinstance(obj, nn.Module):
            obj = dict(obj.named_parameters())
        if not depth or not isinstance(obj, Mapping):
            return None
        if any(plain_name(str(name)) in self._names for name, value in obj.items() if torch.is_tensor(value)):
            return obj
        nested = (self._weights_in(value, depth - 1) for value in obj.values())
        return next((weights for weights in nested if weights is not None), None)
