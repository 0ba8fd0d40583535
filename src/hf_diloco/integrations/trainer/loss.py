"""Tracks a recent training loss for the status display, even if Trainer logs infrequently."""

from torch import Tensor
from transformers import Trainer
from transformers.trainer_utils import IntervalStrategy

from hf_diloco.integrations.shared.late_loss import LateLoss
from hf_diloco.integrations.shared.membership import Membership
from hf_diloco.learner.leader import Leader

_WINDOW_STEPS = 10


class RecentLoss(LateLoss):
    """Holds the latest logged loss, or the mean loss of the last few steps if Trainer logs infrequently."""

    def __init__(self, trainer: Trainer) -> None:
        super().__init__()
        self._sum: Tensor | float = 0.0
        self._num_steps = 0
        self._sum_since_log: Tensor | float = 0.0
        logs_by_steps = trainer.args.logging_strategy == IntervalStrategy.STEPS
        self._logs_often = logs_by_steps and trainer.state.logging_steps <= _WINDOW_STEPS

    def put_logged(self, loss: object) -> None:
        """Record a loss that Trainer has logged, unless the loss of one of its batches was NaN or infinite.

        Trainer's ``logging_nan_inf_filter`` then logs a finite value as low as 0, which would hide a spike.
        """
        if isinstance(loss, int | float):
            # The product is 0 or NaN. Testing the sum instead would wait for the device.
            self.put(loss + 0 * self._sum_since_log)
            self._sum_since_log = 0.0
            if self._logs_often:
                self._begin_window()

    def step(self) -> float | None:
        """Count an optimizer step and return the loss to display."""
        self._num_steps += 1
        is_due = not self._logs_often and (self.get() is None or self._num_steps >= _WINDOW_STEPS)
        if is_due and isinstance(self._sum, Tensor):
            self.put(self._sum / self._num_steps)
            self._begin_window()
        return self.get()

    def report_last(self, member: Membership) -> None:
        """Report the mean loss of the steps since the last value, when training ends. This waits for the device."""
        if isinstance(member.learner, Leader) and isinstance(self._sum, Tensor) and self._num_steps:
            self.put(self._sum / self._num_steps)
            member.learner.set_last_loss(self.get(wait=True))

    def _begin_window(self) -> None:
        self._sum = 0.0
        self._num_steps = 0

    def add_batch(self, loss: Tensor) -> None:
        """Record a batch's part of the loss of its step."""
        value = loss.detach().float()
        self._sum_since_log = self._sum_since_log + value
        self._sum = self._sum + value
