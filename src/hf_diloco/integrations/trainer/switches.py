"""Finds what a callback has switched on in a replayed step, and switches it off again if its end was skipped too.

The callback's own code for that end does not run, because it would overwrite the results of the original step.
"""

from __future__ import annotations

from typing import Any, cast

import torch
from transformers import TrainerCallback

from hf_diloco.libraries import private_names

_PROFILERS = (torch.profiler.profile, torch.autograd.profiler.profile)


class Switches:
    """The attributes of a callback, and the state of PyTorch's profiler, from before an event."""

    def __init__(self, callback: TrainerCallback) -> None:
        self._attributes = attributes_of(callback)
        self._before = dict(self._attributes)
        self._was_profiling = _is_profiling()
        self._names: list[str] = []
        self._has_started_profiler = False

    def find(self) -> bool:
        """Return whether the event has started the profiler, or given a value to an attribute that had none."""
        self._names = [name for name, value in self._attributes.items() if _is_on(value)]
        self._names = [name for name in self._names if not _is_on(self._before.get(name))]
        self._has_started_profiler = _is_profiling() and not self._was_profiling
        return bool(self._names) or self._has_started_profiler

    def switch_off(self) -> None:
        """Stop the profiler, and reset the flags. Other values stay, because a hook of the callback may use them."""
        for name in self._names:
            value = self._attributes.get(name)
            if value is True or isinstance(value, _PROFILERS):
                self._attributes[name] = False if value is True else None
        if self._has_started_profiler and _is_profiling():
            with private_names():
                torch.autograd._disable_profiler()  # type: ignore[attr-defined]
                torch.autograd.profiler._run_on_profiler_stop()  # type: ignore[no-untyped-call]


def attributes_of(callback: TrainerCallback) -> dict[str, Any]:
    """Return the dictionary of a callback, or an empty one if it has only slots."""
    try:
        return cast(dict[str, Any], object.__getattribute__(callback, "__dict__"))
    except AttributeError:
        return {}


def _is_on(value: object) -> bool:
    return value is not None and value is not False


def _is_profiling() -> bool:
    return bool(torch._C._autograd._profiler_enabled())
