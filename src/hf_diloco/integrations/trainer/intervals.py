"""Makes Trainer log, evaluate and save at the recipe's steps, however many of them a learner takes itself."""

from __future__ import annotations

from transformers import Trainer

from hf_diloco.protocol.learner.position import Position
from hf_diloco.protocol.schedule import LENGTH_TOLERANCE

_TOLERATED_STEPS = 3
# Each flag of `TrainerControl`, with the prefix of its strategy and its interval.
_KINDS = {"should_log": "logging", "should_evaluate": "eval", "should_save": "save"}


class Intervals:
    """Corrects the requests of ``DefaultFlowCallback``, which counts ``state.global_step``. All ranks agree.

    While that count is close to the recipe's step, it decides, so that checkpoints have the names that the script
    expects. Otherwise an interval ends when the run has passed its next multiple.
    """

    def __init__(self, position: Position, own_step: int) -> None:
        self._position = position
        self._reached = self._step(own_step)

    def corrections(self, trainer: Trainer, num_to_skip: int) -> dict[str, bool]:
        """Return the flags of ``trainer.control`` that must change after a step other than Trainer's last."""
        args, own_step = trainer.args, trainer.state.global_step
        step = self._step(own_step + num_to_skip)
        previous, self._reached = self._reached, max(self._reached, step)
        flags = {}
        for flag, kind in _KINDS.items():
            interval = getattr(trainer.state, f"{kind}_steps")
            if getattr(args, f"{kind}_strategy") != "steps" or not interval:
                continue
            is_due = step // interval > previous // interval and (kind != "eval" or step >= args.eval_delay)
            if is_due or own_step % interval == 0:
                flags[flag] = is_due
        return flags

    def _step(self, own_step: int) -> int:
        if not self._position.shares_steps:
            return own_step
        run_step = self._position.run_step
        is_close = abs(own_step - run_step) <= max(_TOLERATED_STEPS, LENGTH_TOLERANCE * run_step)
        return own_step if is_close else run_step
