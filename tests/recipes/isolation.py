"""Gives each simulated script the global state that a real process has to itself."""

import atexit
import collections
import contextlib
import functools
import importlib
import io
import os
import pkgutil
import sys
import threading
import weakref
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import greenlet
import torch
import tqdm
from accelerate.state import AcceleratorState, GradientState, PartialState
from accelerate.utils import imports
from fault_simulation import seams
from fault_simulation.scheduler import Process, current_process, scheduler

from hf_diloco import integrations
from hf_diloco.integrations.autoattach import hooks
from hf_diloco.integrations.loop import loaders
from hf_diloco.integrations.shared import membership
from hf_diloco.integrations.shared.saving import saves
from hf_diloco.integrations.shared.setup import joined, lookahead, refusals
from hf_diloco.integrations.trainer.saving import directories
from hf_diloco.learner import joining

_ENVIRONMENT = dict(os.environb)
_exits = SimpleNamespace(handlers=[])

# Each entry has an object, one of its attributes, and a function that returns the value for a new process.
_GLOBALS: list[tuple[Any, str, Callable[[], Any]]] = [
    (os.environ, "_data", _ENVIRONMENT.copy),
    (_exits, "handlers", list),
    (sys.modules["torch.optim.optimizer"], "_global_optimizer_pre_hooks", collections.OrderedDict),
    (PartialState, "_shared_state", dict),
    (AcceleratorState, "_shared_state", dict),
    (GradientState, "_shared_state", dict),
    (hooks._hooks, "__dict__", lambda: vars(hooks._Hooks())),
    (joined.until_joined, "__dict__", lambda: vars(contextlib.ExitStack())),
    (joined, "_joined", threading.Event),
    (joining, "_ended_at", set),
    (membership, "_memberships", weakref.WeakValueDictionary),
    (refusals, "_notices", set),
    (saves, "_guards", weakref.WeakKeyDictionary),
    (saves, "_thread", SimpleNamespace),
    (loaders, "_handlers", list),
    (directories, "_assigned", set),
]


class _Switcher:
    """Exchanges the global state whenever a thread of another script continues."""

    def __init__(self) -> None:
        self._values: dict[Process, list[Any]] = {}
        self._random_states: dict[Process | None, torch.Tensor] = {}
        self._loaded: Process | None = None

    def add(self, process: Process) -> None:
        self._values[process] = [create() for _, _, create in _GLOBALS]
        self._random_states[process] = torch.Generator().manual_seed(0).get_state()

    def on_switch(self, _: str, threads: tuple[Any, Any]) -> None:
        origin, target = threads
        origin.has_gradients = torch.is_grad_enabled()
        if getattr(target, "has_gradients", True) != origin.has_gradients:
            torch.set_grad_enabled(not origin.has_gradients)
        process = getattr(target, "process", None)
        if process is self._loaded or process not in self._values:
            return
        self._random_states[self._loaded] = torch.get_rng_state()
        torch.set_rng_state(self._random_states[process])
        for (owner, name, _), value in zip(_GLOBALS, self._values[process], strict=True):
            setattr(owner, name, value)
        self._loaded = process


_switcher = _Switcher()
isolate = _switcher.add


class Terminals(io.TextIOBase):
    """Adds printed text to the output of the current process."""

    def write(self, text: str) -> int:
        if text.strip() and (process := current_process()) is not None:
            process.output.append(text)
            scheduler.note(f"{process.name}: {text}", is_detail=True)
        return len(text)


def install() -> None:
    """Install the simulation, and the hooks with which `hf-diloco join` attaches to an unedited script."""
    for module in pkgutil.walk_packages(integrations.__path__, f"{integrations.__name__}."):
        importlib.import_module(module.name)
    seams.install()
    hooks.install()
    for owner, name, _ in _GLOBALS:
        assert hasattr(owner, name), f"{name} has moved; update tests/recipes/isolation.py"
    for name, module in list(sys.modules.items()):
        if name.startswith(integrations.__name__) and vars(module).get("atexit") is atexit:
            module.atexit = SimpleNamespace(register=_register, unregister=_unregister)
    # No two machines share a directory, and the simulated disk would not notice that closing a file releases its lock.
    seams.replace("integrations.shared.saving.results:fcntl", SimpleNamespace(flock=lambda *_: None, LOCK_EX=0))
    # These two only save time.
    imports._is_package_available = functools.cache(imports._is_package_available)
    lookahead._statements_after = functools.cache(lookahead._statements_after)
    # Even a disabled progress bar would start a real thread.
    tqdm.tqdm.monitor_interval = 0
    greenlet.settrace(_switcher.on_switch)


def run_exit_handlers() -> None:
    while _exits.handlers:
        _exits.handlers.pop()()


def _register(handler: Callable[[], object]) -> None:
    _exits.handlers.append(handler)


def _unregister(handler: Callable[[], object]) -> None:
    _exits.handlers[:] = [other for other in _exits.handlers if other != handler]
