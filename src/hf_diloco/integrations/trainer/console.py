"""Makes Trainer's progress bar show the whole run, and keeps the run's metrics out of the printed logs."""

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

from transformers import PrinterCallback, ProgressCallback, Trainer, TrainerCallback, TrainerState

from hf_diloco.integrations.shared.overrides import Hooks


class Console:
    """Adapts the callbacks that write to the terminal or to a notebook. Other callbacks are not affected.

    The overrides last until the next ``train()`` call, because a bar is closed after the learner has left the run.
    """

    def __init__(self) -> None:
        self._hooks = Hooks()
        self._bars: list[TrainerCallback] = []
        self._step = 0
        self._num_steps = 0

    def begin(self, trainer: Trainer, progress: float, num_steps: int) -> None:
        """Adapt the callbacks of a Trainer that has joined a run of ``num_steps``."""
        self._hooks.close()
        callbacks = trainer.callback_handler.callbacks
        for callback in callbacks:
            # A subclass with its own `on_log` may be a tracker.
            if getattr(type(callback), "on_log", None) in (ProgressCallback.on_log, PrinterCallback.on_log):
                self._hooks.override(callback, "on_log", _without_run_metrics)
        self._bars = list(filter(_draws_bar, callbacks))
        for callback in self._bars:
            self._hooks.override(callback, "on_train_begin", partial(self._open_bar, callback))
            for event in ("on_step_end", "on_train_end"):
                self._hooks.override(callback, event, self._with_run_steps)
        self._step = 0
        self.advance(progress, num_steps)

    def advance(self, progress: float, num_steps: int) -> None:
        """Set what the bars show next. They stand still while lost work is repeated."""
        self._num_steps = num_steps
        self._step = min(max(self._step, round(progress * num_steps)), num_steps)
        for callback in self._bars:
            for name in ("training_bar", "training_tracker"):
                if (bar := getattr(callback, name, None)) is not None:
                    bar.total = num_steps

    def complete(self) -> None:
        """Fill the bars, because other learners may have trained the last steps."""
        self.advance(1.0, self._num_steps)
        for callback in self._bars:
            if isinstance(callback, ProgressCallback) and callback.training_bar is not None:
                callback.training_bar.update(self._step - callback.current_step)
                callback.current_step = self._step

    def _open_bar(self, callback: TrainerCallback, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Start a bar at the run's step, because a jump to it would count toward its speed and its time left."""
        control = self._with_run_steps(original, *args, **kwargs)
        if isinstance(callback, ProgressCallback) and (bar := callback.training_bar) is not None:
            bar.initial = bar.n = bar.last_print_n = callback.current_step = self._step
            bar.refresh()
        return control

    def _with_run_steps(
        self, original: Callable[..., Any], args: Any, state: TrainerState, control: Any, **kwargs: Any
    ) -> Any:
        shown = copy.copy(state)
        shown.global_step = self._step
        shown.max_steps = self._num_steps
        return original(args, shown, control, **kwargs)


def _draws_bar(callback: TrainerCallback) -> bool:
    # The notebook's callback cannot be imported without IPython.
    return isinstance(callback, ProgressCallback) or type(callback).__name__ == "NotebookProgressCallback"


def _without_run_metrics(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
    logs = kwargs.get("logs") or {}
    hidden = {name: logs.pop(name) for name in list(logs) if str(name).startswith("diloco/")}
    try:
        return original(*args, **kwargs)
    finally:
        logs.update(hidden)
