"""Fault-tolerant, low-bandwidth training for Transformers and Accelerate with Decoupled DiLoCo.

Importing this package loads neither torch nor transformers; the names below are loaded when first used.
"""

import importlib
import os
from typing import TYPE_CHECKING, Any

from hf_diloco.libraries import private_names as _private_names

__version__ = "0.16.0"

if TYPE_CHECKING:
    from hf_diloco.config import DiLoCoPlugin
    from hf_diloco.core.settings import SyncerConfig
    from hf_diloco.data.partition.datasets import shard_dataset
    from hf_diloco.errors import DiLoCoError
    from hf_diloco.integrations.accelerate import DiLoCo
    from hf_diloco.integrations.shared.recipe_step import recipe_step
    from hf_diloco.integrations.trainer.saving.checkpoints import last_checkpoint
    from hf_diloco.integrations.transformers import DiLoCoCallback
    from hf_diloco.launcher.outcome import RunResult
    from hf_diloco.launcher.ray.backend import RayBackend
    from hf_diloco.launcher.run import Run

_HOMES = {
    "DiLoCo": "hf_diloco.integrations.accelerate",
    "DiLoCoCallback": "hf_diloco.integrations.transformers",
    "DiLoCoPlugin": "hf_diloco.config",
    "RayBackend": "hf_diloco.launcher.ray.backend",
    "Run": "hf_diloco.launcher.run",
    "RunResult": "hf_diloco.launcher.outcome",
    "SyncerConfig": "hf_diloco.core.settings",
    "last_checkpoint": "hf_diloco.integrations.trainer.saving.checkpoints",
    "recipe_step": "hf_diloco.integrations.shared.recipe_step",
    "shard_dataset": "hf_diloco.data.partition.datasets",
    "DiLoCoError": "hf_diloco.errors",
}

__all__ = [
    "DiLoCo",
    "DiLoCoCallback",
    "DiLoCoError",
    "DiLoCoPlugin",
    "RayBackend",
    "Run",
    "RunResult",
    "SyncerConfig",
    "__version__",
    "last_checkpoint",
    "recipe_step",
    "shard_dataset",
]

_INTEGRATIONS = ("DiLoCo", "DiLoCoCallback", "DiLoCoPlugin")
_GUESSES = ("diloco", "dilococallback", "dilococonfig", "dilocooptimizer", "dilocoplugin", "dilocotrainer")


def __getattr__(name: str) -> Any:
    if name in _INTEGRATIONS and os.environ.get("HF_DILOCO_SYNCER"):
        importlib.import_module("hf_diloco.integrations.shared.setup.unattached").watch.start()
    if name in _HOMES:
        with _private_names():
            return getattr(importlib.import_module(_HOMES[name]), name)
    if name.lower() in _GUESSES:
        raise AttributeError(
            f"hf_diloco has no {name}. Use DiLoCoCallback for a Trainer, or DiLoCoPlugin for Accelerate."
        )
    raise AttributeError(f"module 'hf_diloco' has no attribute {name!r}")
