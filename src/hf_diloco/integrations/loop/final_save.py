"""Checks that an attached loop has saved the final global model, and not an earlier or a local one in its place.

Two kinds of script end with such a file. One stops early and saves this learner's own parameters. The other saves by
its count of steps, and has not reached its last step when the run ends.
"""

from collections import deque

from hf_diloco.integrations.shared.saving.saves import LocalSave


class ScriptSaves:
    """Remembers when a script has last saved its weights. The times count the updates that it had trained by then.

    Attributes:
        saved_after: The time of its last save, if that was during the run, and otherwise 0.
    """

    def __init__(self) -> None:
        self.saved_after = 0
        self._has_saved_within_pass = self._has_copied_within_pass = False
        self._model_saved_after = 0  # like `saved_after`, but without checkpoints
        self._copied_after = 0  # likewise, if it has since taken local parameters with `state_dict`
        self._read_steps: deque[int] = deque(maxlen=2)  # the latest ones of its count at which it has called that

    @property
    def saves_within_passes(self) -> bool:
        """Whether the script has saved its model at a batch that was not the last of its pass."""
        return self._has_saved_within_pass or self._has_copied_within_pass

    def record_model_save(self, *, is_within_pass: bool) -> None:
        """Record a save of the model that a ``SaveGuard`` sees, once :attr:`saved_after` has its time."""
        self._model_saved_after = self.saved_after
        self._copied_after = 0
        self._has_saved_within_pass |= is_within_pass

    def record_state_dict(
        self, step: int, num_trained: int, *, is_between_passes: bool, is_within_pass: bool, is_global: bool
    ) -> None:
        """Record what may be another save, such as one with ``safetensors.torch.save_file``."""
        if step not in self._read_steps:
            self._read_steps.append(step)
        # A moving average reads the weights at every step.
        if step - 1 in self._read_steps and not is_between_passes:
            self._has_copied_within_pass = False
        elif is_global:
            self._copied_after = self._model_saved_after = self.saved_after = 0
        else:
            self._copied_after = num_trained
            self._has_copied_within_pass |= is_within_pass

    def describe_local_result(self, num_trained: int, save: LocalSave | None) -> str | None:
        """Explain a save of local parameters at an early stop. One from an earlier step was chosen on purpose."""
        if not num_trained:
            return None
        if save is not None and save.num_steps == num_trained:
            what = f"saved this learner's local parameters in {save.directory}"
        elif self._copied_after == num_trained:
            what = "took this learner's local parameters with state_dict()"
        else:
            return None
        return (
            f"the script stopped early and {what}. Use the global model, which goes to RUN_DIR/model when the run ends "
            "or is stopped. To save it in the script, call accelerator.end_training() after the loop, before you load "
            "or save any weights, or put the loop inside `with DiLoCo(...)`."
        )

    @staticmethod
    def describe_replaced_result(save: LocalSave | None) -> str | None:
        """Explain a last save from the middle of the run, by a script that knew nothing of the one that it replaced."""
        if save is None or save.earlier is None:
            return None
        return (
            f"the script started again without its training state, and has replaced a model in {save.directory}. If it "
            f"keeps its best model there, the earlier one in {save.earlier} may be better. Evaluate both. The run's "
            "final model goes to RUN_DIR/model."
        )

    def describe_stale_result(self, num_trained: int, save: LocalSave | None) -> str | None:
        """Explain a save from the middle of the run, if the loop would have saved again at the steps that it lacks."""
        copied_after = self._copied_after if self._has_copied_within_pass else 0
        saved_after = max(self._model_saved_after, copied_after)
        if not (saved_after and self.saves_within_passes):
            return None
        where = f" in {save.directory}" if save and save.num_steps == saved_after else ""
        return (
            "the script saves its model by its count of steps, but the run was complete before that count reached its "
            f"end. A learner's last save{where} was after {saved_after} of its {num_trained} steps. "
            "Use RUN_DIR/model, which has the final model. To get that from the script, also save after the loop."
        )
