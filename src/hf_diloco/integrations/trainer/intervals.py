"""Makes Trainer log, evaluate and save at the recipe's steps, however many of them a learner takes itself."""

from transformers import Trainer

from hf_diloco.protocol.learner.position import Position

# Each flag of `TrainerControl`, with the prefix of its strategy and its interval.
_KINDS = {"should_log": "logging", "should_evaluate": "eval", "should_save": "save"}


class Intervals:
    """Corrects the requests of ``DefaultFlowCallback``, which counts ``state.global_step``. All ranks agree.

    While that count is close to the recipe's step, it decides, so that checkpoints have the names that the script
    expects. Otherwise an interval ends when the run has passed its next multiple. The evaluation and the checkpoint
    of the recipe's last step wait for the final model, which a learner may receive a few steps later.
    """

    def __init__(self, position: Position, own_step: int, num_to_skip: int) -> None:
        self._position = position
        # After a restart, the count may jump over an interval's end that neither the run nor a checkpoint has reached.
        last_taken = max(position.named_step(own_step), position.run_step)
        self._reached = min(position.named_step(own_step + num_to_skip), last_taken)

    def corrections(self, trainer: Trainer, num_to_skip: int) -> dict[str, bool]:
        """Return the flags of ``trainer.control`` that must change after a step other than Trainer's last."""
        args, own_step = trainer.args, trainer.state.global_step
        step = self._position.named_step(own_step + num_to_skip)
        previous, self._reached = self._reached, max(self._reached, step)
        is_ending = self._position.shares_steps and step >= self._position.num_run_steps
        flags = {}
        for flag, kind in _KINDS.items():
            interval = getattr(trainer.state, f"{kind}_steps")
            if getattr(args, f"{kind}_strategy") != "steps" or not interval:
                continue
            is_due = step // interval > previous // interval and (kind != "eval" or step >= args.eval_delay)
            if is_due or own_step % interval == 0:
                flags[flag] = is_due and (kind == "logging" or not is_ending)
        return flags
