"""Wraps methods of one Trainer, for what its callback events cannot do."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

from transformers import Trainer


class MethodHook:
    """Makes ``trainer.<name>(...)`` call ``wrapper(original, ...)`` until it is removed.

    It holds the Trainer and the wrapper's object weakly: a learner disconnects when its Trainer is collected.

    Args:
        trainer: The Trainer.
        name: The name of its method.
        wrapper: A bound method.
    """

    def __init__(self, trainer: Trainer, name: str, wrapper: Callable[..., Any]) -> None:
        self._trainer = weakref.ref(trainer)
        self._name = name
        self._wrapper: Callable[[], Callable[..., Any] | None] = weakref.WeakMethod(wrapper)
        self._previous = vars(trainer).get(name)
        setattr(trainer, name, self)

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        """Call the wrapper, or the original method if the wrapper is gone."""
        trainer = self._trainer()
        wrapper = self._wrapper()
        original = self._previous or partial(getattr(type(trainer), self._name), trainer)
        return wrapper(original, *args, **kwargs) if wrapper else original(*args, **kwargs)

    def remove(self) -> None:
        """Restore the method, or pass calls through if another wrapper was added on top. Idempotent."""
        trainer = self._trainer()
        self._wrapper = lambda: None
        if trainer is not None and vars(trainer).get(self._name) is self:
            delattr(trainer, self._name)
            if self._previous is not None:
                setattr(trainer, self._name, self._previous)
