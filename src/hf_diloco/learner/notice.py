"""Divides the time between SIGTERM and SIGKILL among the current step, the unmerged updates and the checkpoint."""

from dataclasses import dataclass

from hf_diloco.config import DiLoCoPlugin

_DRAINS_PER_NOTICE = 3  # if the length of the notice is unknown
_STEP_SHARE = 0.1
_EXIT_SHARE = 0.2  # for the last message, `on_train_end` and the shutdown of the interpreter


@dataclass(frozen=True)
class Notice:
    """The time that a preempted learner has.

    Attributes:
        seconds: The time from SIGTERM to SIGKILL.
        drain_seconds: The part of it that may pass before the checkpoint is begun.
    """

    seconds: float
    drain_seconds: float

    @classmethod
    def of(cls, plugin: DiLoCoPlugin) -> Notice:
        """Return the notice that a learner's settings describe."""
        return cls(plugin.shutdown_seconds or _DRAINS_PER_NOTICE * plugin.drain_seconds, plugin.drain_seconds)

    @classmethod
    def lasting(cls, seconds: float) -> Notice:
        """Return a notice of this length with the default division."""
        return cls(seconds, seconds / _DRAINS_PER_NOTICE)

    @property
    def short_step_seconds(self) -> float:
        """The duration up to which a step is completed rather than abandoned."""
        return _STEP_SHARE * self.seconds

    def after(self, elapsed_seconds: float) -> Notice:
        """Return the rest of the notice. If the process has outlived it, no SIGKILL is coming, so it restarts."""
        if elapsed_seconds >= self.seconds:
            return self
        share = 1 - elapsed_seconds / self.seconds
        return Notice(share * self.seconds, share * self.drain_seconds)

    @property
    def send_seconds(self) -> float:
        """The time after which the learner disconnects, even if updates are still being sent."""
        return (1 - _EXIT_SHARE) * self.seconds
