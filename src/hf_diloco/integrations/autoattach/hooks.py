"""Hooks that add DiLoCo to a Trainer or an Accelerate loop, and stop scripts that train without joining the run."""

from __future__ import annotations

import functools
import os
import traceback
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from wrapt import register_post_import_hook

from hf_diloco.integrations.shared.setup import refusals
from hf_diloco.integrations.shared.setup.joined import has_joined, until_joined
from hf_diloco.integrations.shared.setup.lookahead import chosen_stage, joins_later, trains_later
from hf_diloco.integrations.shared.setup.refusals import reject
from hf_diloco.integrations.trainer.saving.directories import redirect_get_last_checkpoint, use_learner_directory
from hf_diloco.libraries import private_names
from hf_diloco.processes.target import ATTACHED, NO_ATTACH
from hf_diloco.processes.terminal import show

if TYPE_CHECKING:
    from hf_diloco.integrations.loop.attached import AttachedLoop

_STARTUP = str(Path(__file__).with_name("startup"))
_ONE_STAGE = (
    "A run is one train() call. Launch one run per stage or fold, and start each stage from the previous run's "
    f"RUN_DIR/model. To distribute one stage only, pass {NO_ATTACH} and give that Trainer a DiLoCoCallback."
)


class _Hooks:
    """Patches Trainer, Accelerator and optimizers, and tracks whether this process has attached to a run."""

    def __init__(self) -> None:
        self.loops: weakref.WeakSet[AttachedLoop] = weakref.WeakSet()
        self._has_attached = False  # to a Trainer
        self._trained_with: str | None = None  # the syncer's address when an attached train() last returned
        self._num_trainer_calls = 0  # Trainer calls currently on the stack
        self._earlier_optimizers: weakref.WeakSet[Any] = weakref.WeakSet()

    def patch_trainer(self, module: Any) -> None:
        """Patch Trainer to add ``DiLoCoCallback`` when ``train()`` is called, unless the script has added one."""
        original_init = module.Trainer.__init__
        original_train = module.Trainer.train

        @functools.wraps(original_init)
        def init(trainer: Any, *args: Any, **kwargs: Any) -> None:
            with self._inside_trainer():
                original_init(trainer, *args, **kwargs)
            # Scripts search args.output_dir for checkpoints before they call train().
            if trainer.train_dataset is not None and self._needs_callback(trainer) and not _stays_local():
                from hf_diloco.config import DiLoCoPlugin
                from hf_diloco.integrations.trainer.saving.user_files import link_user_files

                use_learner_directory(trainer.args, DiLoCoPlugin()._resolve_learner_id())
                link_user_files(trainer.args)

        @functools.wraps(original_train)
        def train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
            if self._needs_callback(trainer):
                if _stays_local():
                    refusals.announce_earlier_stage()
                else:
                    self._attach(trainer)
            self._detach_idle_loops()
            with self._inside_trainer():
                output = original_train(trainer, *args, **kwargs)
            if self._has_attached and not self._num_trainer_calls:
                self._trained_with = os.environ.get("HF_DILOCO_SYNCER")
            return output

        module.Trainer.__init__ = init
        module.Trainer.train = train

    @contextmanager
    def _inside_trainer(self) -> Iterator[None]:
        self._num_trainer_calls += 1
        try:
            yield
        finally:
            self._num_trainer_calls -= 1

    def _needs_callback(self, trainer: Any) -> bool:
        from hf_diloco.integrations.transformers import DiLoCoCallback

        if not os.environ.get("HF_DILOCO_SYNCER") or (has_joined() and not self._has_attached):
            return False
        return not any(isinstance(callback, DiLoCoCallback) for callback in trainer.callback_handler.callbacks)

    def _attach(self, trainer: Any) -> None:
        from hf_diloco.integrations.transformers import DiLoCoCallback

        if self._trained_with == os.environ["HF_DILOCO_SYNCER"]:
            reject(f"the script trains a second Trainer. The first one's model is in RUN_DIR/model. {_ONE_STAGE}")
        if trains_later():
            refusals.say_once(f"the script may train a second Trainer, which would be refused. {_ONE_STAGE}")
        DiLoCoCallback().attach(trainer)
        self._has_attached = True
        if trainer.is_world_process_zero():
            show(f"{ATTACHED} to {type(trainer).__name__}.")

    def patch_accelerator(self, module: Any) -> None:
        """Patch ``Accelerator.__init__`` so that each new accelerator joins the run when it starts training."""
        original_init = module.Accelerator.__init__

        @functools.wraps(original_init)
        def init(accelerator: Any, *args: Any, **kwargs: Any) -> None:
            original_init(accelerator, *args, **kwargs)
            if os.environ.get("HF_DILOCO_SYNCER") and not has_joined() and not self._num_trainer_calls:
                from hf_diloco.config import DiLoCoPlugin
                from hf_diloco.integrations.loop.attached import attach

                self.loops.add(attach(accelerator, DiLoCoPlugin(), is_automatic=True))

        module.Accelerator.__init__ = init
        until_joined.callback(self._detach_idle_loops)

    def _detach_idle_loops(self) -> None:
        for loop in list(self.loops):
            loop.detach_if_idle()

    def watch_optimizers(self, module: Any) -> None:
        """Register a global optimizer hook that detects training before the process has joined the run."""
        until_joined.enter_context(module.register_optimizer_step_pre_hook(self._check_step))

    def _check_step(self, optimizer: Any, *_: object) -> None:
        is_watched = self._num_trainer_calls or any(loop.is_attached for loop in self.loops)
        if is_watched or optimizer in self._earlier_optimizers or not os.environ.get("HF_DILOCO_SYNCER"):
            return
        if not refusals.is_training_step(optimizer):
            return
        if not refusals.is_earlier_stage():
            refusals.reject_loop("the script trains without Trainer.train() or an Accelerator")
        self._earlier_optimizers.add(optimizer)


_hooks = _Hooks()


def _stays_local() -> bool:
    """Return whether a Trainer without a ``DiLoCoCallback`` trains before the stage that joins the run."""
    return chosen_stage() == "loop" if chosen_stage() else joins_later()


@functools.cache
def install() -> None:
    """Install the hooks in this process, and in any Python subprocess started before it joins the run."""
    register_post_import_hook(redirect_get_last_checkpoint, "transformers.trainer_utils")
    register_post_import_hook(_hooks.patch_trainer, "transformers.trainer")
    register_post_import_hook(_hooks.patch_accelerator, "accelerate.accelerator")
    register_post_import_hook(_hooks.watch_optimizers, "torch.optim.optimizer")
    _set_python_path(_STARTUP)
    until_joined.callback(_set_python_path)


@contextmanager
def program() -> Iterator[None]:
    """Context manager that leaves the run permanently if the wrapped script exits successfully before the run ends."""
    try:
        with private_names():
            yield
    except SystemExit as error:
        if not error.code:
            _after_success()
        raise
    except StopIteration:
        for training in [loop.training for loop in _hooks.loops if loop.training and loop.training.is_between_passes]:
            traceback.print_exc()
            training.contract.reject_next()
        raise
    _after_success()


def _after_success() -> None:
    for loop in list(_hooks.loops):
        loop.leave(permanently=True)
        if loop.training is not None:
            loop.training.after_script()
    if refusals.has_earlier_stage() and not has_joined():
        reject(f"the script ended without joining the run, so nothing was synchronized. {refusals.CHOOSE_STAGE}")


def _set_python_path(*first: str) -> None:
    current = os.environ.pop("PYTHONPATH", "")
    others = [entry for entry in current.split(os.pathsep) if entry != _STARTUP] if current else []
    if entries := [*first, *others]:
        os.environ["PYTHONPATH"] = os.pathsep.join(entries)
