"""Adds ``DiLoCoCallback`` to a script's Trainer, and stops a script that trains without joining the run."""

from __future__ import annotations

import functools
import os
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NoReturn

from hf_diloco.integrations.autoattach import source
from hf_diloco.integrations.autoattach.imports import when_imported
from hf_diloco.integrations.trainer.directories import redirect_get_last_checkpoint, use_learner_directory
from hf_diloco.processes.target import ATTACHED, NO_ATTACH, NOT_ATTACHABLE

_STARTUP = str(Path(__file__).with_name("startup"))


class _Hooks:
    """The patches of one process."""

    def __init__(self) -> None:
        self.until_joined = ExitStack()
        self.has_joined = False
        self._has_attached = False
        self._has_checked_loop = False

    def patch_trainer(self, module: Any) -> None:
        """Attach in ``train()``, because the script can add its own callback until then."""
        original_init = module.Trainer.__init__
        original_train = module.Trainer.train

        @functools.wraps(original_init)
        def init(trainer: Any, *args: Any, **kwargs: Any) -> None:
            original_init(trainer, *args, **kwargs)
            # Scripts search args.output_dir for checkpoints before they call train().
            if trainer.train_dataset is not None and self._needs_callback(trainer) and not source.uses_hf_diloco():
                from hf_diloco.config import DiLoCoPlugin

                use_learner_directory(trainer.args, DiLoCoPlugin().learner_id)

        @functools.wraps(original_train)
        def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
            if self._needs_callback(trainer) and not source.joins_later():
                self._attach(trainer, is_search=kwargs.get("trial") is not None)
            return original_train(trainer, *args, **kwargs)

        module.Trainer.__init__ = init
        module.Trainer.train = train

    def _needs_callback(self, trainer: Any) -> bool:
        from hf_diloco.integrations.transformers import DiLoCoCallback

        if not os.environ.get("HF_DILOCO_SYNCER") or (self.has_joined and not self._has_attached):
            return False
        return not any(isinstance(callback, DiLoCoCallback) for callback in trainer.callback_handler.callbacks)

    def _attach(self, trainer: Any, *, is_search: bool) -> None:
        from hf_diloco.integrations.transformers import DiLoCoCallback

        if is_search:
            reject("hyperparameter_search() trains several models, but a run trains one. Launch one run per trial.")
        DiLoCoCallback().attach(trainer)
        self._has_attached = True
        if trainer.is_world_process_zero():
            print(f"{ATTACHED} to {type(trainer).__name__}.", file=sys.stderr, flush=True)

    def watch_optimizers(self, module: Any) -> None:
        """Check the first optimizer step that is taken before the process joins the run."""
        self.until_joined.enter_context(module.register_optimizer_step_pre_hook(self._check_loop))

    def _check_loop(self, *_: object) -> None:
        if self._has_checked_loop or not os.environ.get("HF_DILOCO_SYNCER"):
            return
        self._has_checked_loop = True
        if source.uses_hf_diloco() or (source.uses_trainer() and not _is_inside_trainer()):
            print(
                "hf-diloco: this training stage is not synchronized, because the script may join the run later. "
                "To synchronize it, give its Trainer a DiLoCoCallback or wrap its loop in DiLoCo.",
                file=sys.stderr,
                flush=True,
            )
            return
        reject(
            "cannot attach DiLoCoCallback, because the script trains in its own loop instead of Trainer.train(). Wrap "
            "the loop in `with DiLoCo(accelerator, model, optimizer, scheduler) as diloco:` and call `diloco.step()` "
            f"after each batch. If the script joins the run later, pass {NO_ATTACH}."
        )


_hooks = _Hooks()


@functools.cache
def install() -> None:
    """Install the hooks in this process, and in the Python processes that it starts before it joins the run."""
    when_imported("transformers.trainer_utils", redirect_get_last_checkpoint)
    when_imported("transformers.trainer", _hooks.patch_trainer)
    when_imported("torch.optim.optimizer", _hooks.watch_optimizers)
    _set_python_path(_STARTUP)
    _hooks.until_joined.callback(_set_python_path)


def mark_joined() -> None:
    """Record that this process is a learner, so its optimizers and child processes need no hooks."""
    _hooks.has_joined = True
    _hooks.until_joined.close()


def reject(reason: str) -> NoReturn:
    """Print why the program cannot be a learner, and exit with the code that prevents restarts."""
    print(f"hf-diloco: {reason}", file=sys.stderr, flush=True)
    raise SystemExit(NOT_ATTACHABLE)


def _set_python_path(*first: str) -> None:
    current = os.environ.pop("PYTHONPATH", "")
    others = [entry for entry in current.split(os.pathsep) if entry != _STARTUP] if current else []
    if entries := [*first, *others]:
        os.environ["PYTHONPATH"] = os.pathsep.join(entries)


def _is_inside_trainer() -> bool:
    """Whether a Trainer subclass has replaced ``train()`` with a loop of its own."""
    from hf_diloco.integrations.trainer.stack import trainer_above

    return trainer_above() is not None
