"""Finds the current Trainer on the call stack, because it is not passed to callback methods."""

import sys
from types import FrameType

from transformers import Trainer, TrainerCallback


def trainer_above(frame: FrameType | None = None) -> Trainer | None:
    """Return the innermost Trainer on the call stack, starting at ``frame`` or at the caller."""
    return None if (found := _trainer_frame(frame or sys._getframe(1))) is None else found.f_locals["self"]


def resumed_from() -> str | None:
    """Return the ``resume_from_checkpoint`` argument of the innermost Trainer on the call stack, if any."""
    frame = _trainer_frame(sys._getframe(1))
    while frame is not None and "resume_from_checkpoint" not in frame.f_locals:
        frame = _trainer_frame(frame.f_back)
    return None if frame is None else frame.f_locals["resume_from_checkpoint"]


def serves(callback: TrainerCallback | None, frame: FrameType | None) -> bool:
    """Return whether ``frame`` is running inside a Trainer that has this callback."""
    trainer = trainer_above(frame) if callback is not None and frame is not None else None
    return trainer is not None and callback in trainer.callback_handler.callbacks


def _trainer_frame(frame: FrameType | None) -> FrameType | None:
    while frame is not None and not isinstance(frame.f_locals.get("self"), Trainer):
        frame = frame.f_back
    return frame
