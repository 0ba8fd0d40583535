"""Warns if what a Trainer script schedules by its own steps cannot follow the run."""

import logging
import weakref

from transformers import Trainer

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.trainer.callbacks.own_code import handles

logger = logging.getLogger(__name__)

_REMEDY = "Compare hf_diloco.recipe_step(state.global_step) or state.epoch with >= instead."
_LIBRARIES = ("peft.", "sentence_transformers.", "trl.")


class StepWarnings:
    """Logs each warning at most once in a ``train()`` call."""

    def __init__(self, trainer: Trainer, member: Membership, *, skips_steps: bool) -> None:
        self._trainer: Trainer = weakref.proxy(trainer)
        self._member = member
        self._must_name_callbacks = skips_steps
        self._accumulation = trainer.args.gradient_accumulation_steps
        self._watches_accumulation = True

    def after_step(self) -> None:
        """Check the script's accumulation and what a restart has skipped, after its callbacks have seen a step."""
        if not self._trainer.state.is_world_process_zero:
            return
        if self._watches_accumulation:
            self._check_accumulation()
        if self._must_name_callbacks:
            self._must_name_callbacks = False
            self._name_callbacks()

    def _name_callbacks(self) -> None:
        callbacks = self._trainer.callback_handler.callbacks
        kinds = {type(callback) for callback in callbacks if handles(callback, "on_step_begin", "on_step_end")}
        if names := sorted(kind.__name__ for kind in kinds if not _is_private(kind)):
            text = (
                "A process that joined mid-run has skipped values of state.global_step. If a callback "
                f"({', '.join(names)}) waits for an exact step, it may have missed that step. {_REMEDY}"
            )
            logger.warning("%s %s", self._member, text)

    def _check_accumulation(self) -> None:
        accumulation = self._trainer.args.gradient_accumulation_steps
        if accumulation == self._accumulation:
            return
        self._watches_accumulation = False
        if self._member.position.is_by_epochs:
            effect = "The learning rate keeps following the epochs. To make it follow the steps, set max_steps."
        else:
            effect = (
                "A step still counts as much toward max_steps as before. To change it on all learners together, and "
                "again after a restart, derive it from hf_diloco.recipe_step(state.global_step)."
            )
        text = "%s The script has changed gradient_accumulation_steps from %d to %d. %s"
        logger.warning(text, self._member, self._accumulation, accumulation, effect)


def _is_private(kind: type) -> bool:
    """Return whether a callback is private to a library, so that a user cannot apply a remedy to it."""
    return kind.__name__.startswith("_") and kind.__module__.startswith(_LIBRARIES)
