"""Warns if what a Trainer script schedules by its own steps cannot follow the run."""

import logging
import weakref

from transformers import Trainer

from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.integrations.trainer.callbacks.missed_steps import MissedSteps, acts_on_steps
from hf_diloco.learner.leader import Leader
from hf_diloco.protocol.messages import ScriptWarning
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE

logger = logging.getLogger(__name__)

# A learner is far behind if it has taken less than this share of the recipe's steps so far.
_MIN_SHARE = 0.8
# It must also lack more than this many, because the first steps say little about its speed.
_NUM_TOLERATED_STEPS = 10
_REMEDY = "Compare hf_diloco.recipe_step(state.global_step) or state.epoch with >= instead."
_LIBRARIES = ("peft.", "sentence_transformers.", "trl.")


class StepWarnings:
    """Logs each warning at most once in a ``train()`` call."""

    def __init__(self, trainer: Trainer, member: Membership, missed_steps: MissedSteps | None) -> None:
        self._trainer: Trainer = weakref.proxy(trainer)
        self._member = member
        self._missed_steps = missed_steps
        self._is_catching_up = member.num_missed_steps > 0
        # The run trains these parameters, but this process has kept them frozen since it joined mid-run.
        self._frozen = list(member.parameters.trainable) if self._is_catching_up else []
        self._accumulation = trainer.args.gradient_accumulation_steps
        self._watches_steps = self._watches_accumulation = True

    def after_step(self) -> None:
        """Check the script's step and its accumulation, after its callbacks have seen a step."""
        if not self._trainer.state.is_world_process_zero:
            return
        if self._watches_steps and not self._member.has_read_step:
            self._check_steps()
        if self._watches_accumulation:
            self._check_accumulation()
        if self._frozen:
            trainable = self._member.parameters.trainable
            self._frozen = [name for name in self._frozen if not trainable[name].requires_grad]
        if self._is_catching_up and (self._missed_steps is None or self._missed_steps.is_done):
            self._is_catching_up = False
            self._check_restart()

    def before_end(self) -> None:
        """Tell the syncer about the parameters that have stayed frozen until the end."""
        learner = self._member.learner
        if self._frozen and not self._is_catching_up and isinstance(learner, Leader):
            learner.reports.send(ScriptWarning(text=self._describe_frozen()))

    def _check_restart(self) -> None:
        if self._frozen:
            logger.warning("%s %s", self._member, self._describe_frozen())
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

    def _describe_frozen(self) -> str:
        others = f" and {len(self._frozen) - 1:,} more" if len(self._frozen) > 1 else ""
        return (
            f"A process that joined mid-run keeps parameters frozen that the run trains ({self._frozen[0]!r}{others}). "
            f"If the script unfreezes them at an exact step or epoch, it may have missed that point. {_REMEDY}"
        )

    def _check_steps(self) -> None:
        state, position = self._trainer.state, self._member.position
        if not is_far_behind(state.global_step, position.schedule_step, position.num_script_steps):
            return
        self._watches_steps = False
        acting = [type(one).__name__ for one in self._trainer.callback_handler.callbacks if acts_on_steps(one)]
        if names := [name for name in acting if name not in self._private_callbacks()]:
            logger.warning(
                "%s state.global_step will reach only about %d of the script's %d steps, because the learners share "
                "them. If a callback (%s) waits for a fixed step, compare that step with "
                "hf_diloco.recipe_step(state.global_step), or use a fraction of state.max_steps.",
                self._member,
                state.max_steps,
                position.num_script_steps,
                ", ".join(names),
            )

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


def is_far_behind(own_step: int, recipe_step: int, num_script_steps: int) -> bool:
    """Return whether a learner's count lags so much that it will end far below the script's ``max_steps``."""
    num_tolerated = max(LENGTH_TOLERANCE * num_script_steps, _NUM_TOLERATED_STEPS)
    return own_step < _MIN_SHARE * recipe_step and recipe_step - own_step > num_tolerated
