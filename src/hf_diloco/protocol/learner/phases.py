"""Measures where the time of a learner process goes."""

from dataclasses import dataclass


@dataclass
class PhaseTimer:
    """The times at which a process began to join the run, began to train and completed its latest step."""

    opened_at: float = 0.0
    began_at: float | None = None
    stepped_at: float | None = None

    def begin(self, now: float) -> None:
        """Record that training begins, or continues after a wait."""
        if self.began_at is None:
            self.began_at = now

    def seconds(self, now: float) -> tuple[float, float, float]:
        """Return the time before the first step, from then to the end of the latest one, and since then."""
        if self.began_at is None or self.stepped_at is None:
            return now - self.opened_at, 0.0, 0.0
        return self.began_at - self.opened_at, self.stepped_at - self.began_at, max(now - self.stepped_at, 0.0)
