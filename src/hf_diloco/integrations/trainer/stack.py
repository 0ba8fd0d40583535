"""Finds the current Trainer on the call stack, because it is not passed to callback methods."""

from collections.abc import Iterator, Mapping
from types import FrameType
from typing import Any

from transformers import Trainer, TrainerCallback

from hf_diloco.integrations.shared.setup.script_objects import scopes


def trainer_above() -> Trainer | None:
    """Return the innermost Trainer on the call stack."""
    return next((variables["self"] for variables in _trainer_calls()), None)


def resumed_from() -> str | None:
    """Return the ``resume_from_checkpoint`` argument of the innermost Trainer on the call stack, if any."""
    name = "resume_from_checkpoint"
    return next((variables[name] for variables in _trainer_calls() if name in variables), None)


def serves(callback: TrainerCallback | None, frame: FrameType | None) -> bool:
    """Return whether ``frame``, or else the caller, is running inside a Trainer that has this callback."""
    handlers = (getattr(variables["self"], "callback_handler", None) for variables in _trainer_calls(frame))
    return any(callback in handler.callbacks for handler in handlers if handler is not None)


def _trainer_calls(start: FrameType | None = None) -> Iterator[Mapping[str, Any]]:
    """Yield the local variables of each method of a Trainer on the call stack. Trainers can be nested."""
    for scope in scopes(start):
        if isinstance(scope.local.get("self"), Trainer):
            yield scope.local
