"""Warns if what a Trainer script schedules by its own steps cannot follow the run."""

import logging
import weakref

from transformers import Trainer

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.trainer.callbacks.missed_steps import MissedSteps

logger = logging.getLogger(__name__)

_REMEDY = "Compare hf_diloco.recipe_step(state.global_step) or state.epoch with >= instead."
_LIBRARIES = ("peft.", "sentence_transformers.", "trl.")


class StepWarnings:
    """Logs each warning at most once in a ``train()`` call."""

    def __init__(self, trainer: Trainer, member: Membership, missed_steps: MissedSteps | None) -> None:
        self._trainer: Trainer = weakref.proxy(trainer)
        self._member = member
        self._missed_steps = missed_steps
        self._is_catching_up = member.num_missed_steps > 0
        self._accumulation = trainer.args.gradient_accumulation_steps
        self._watches_accumulation = True

    def after_step(self) -> None:
        """Check the script's accumulation and what a restart has skipped, after its callbacks have seen a step."""
        if not self._trainer.state.is_world_process_zero:
            return
        if self._watches_accumulation:
            self._check_accumulation()
        if self._is_catching_up and (self._missed_steps is None or self._missed_steps.is_done):
            self._is_catching_up = False
            self._check_restart()

    def _check_restart(self) -> None:
        doubtful = self._missed_steps.doubtful_callbacks if self._missed_steps else []
        if names := [name for name in doubtful if name not in self._private_callbacks()]:
            text = (
                "A process that joined mid-run has skipped values of state.global_step. If a callback "
                f"({', '.join(names)}) waits for an exact step, it may have missed that step. {_REMEDY}"
            )
            logger.warning("%s %s", self._member, text)

    def _private_callbacks(self) -> set[str]:
        """Return the names of the libraries' private callbacks, to which a user cannot apply a remedy."""
        kinds = map(type, self._trainer.callback_handler.callbacks)
        return {kind.__name__ for kind in kinds if kind.__name__[0] == "_" and kind.__module__.startswith(_LIBRARIES)}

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
