"""Generates from a seed when the machines of a fleet are up."""

import math
import random
from dataclasses import dataclass
from typing import NamedTuple


class Period(NamedTuple):
    """The seconds between which a machine is up."""

    begins_at: float = 0.0
    ends_at: float = math.inf


@dataclass(frozen=True)
class Failures:
    """How machines fail. Their lifetimes are exponentially distributed.

    Attributes:
        mean_up_seconds: The mean time from the start of a machine to its notice or crash.
        away_seconds: The time until it is replaced.
        notice_seconds: The time from SIGTERM to SIGKILL, or 0 for a crash.
        are_shared: Whether all machines fail together, as in a reclaimed zone.
        start_spread_seconds: A replacement starts up to this much later.
        num_reliable: The first machines, which never fail.
        keeps_optimizer: Whether a replacement resumes the optimizer's state from a checkpoint.
    """

    mean_up_seconds: float
    away_seconds: float
    notice_seconds: float = 0.0
    are_shared: bool = False
    start_spread_seconds: float = 0.0
    num_reliable: int = 0
    keeps_optimizer: bool = False

    def periods(self, machine: int, seed: int, until: float) -> list[Period]:
        """Return the periods of a machine. The one that begins after ``until`` never ends."""
        lifetimes = random.Random(f"lifetimes {seed} {0 if self.are_shared else machine}")
        delays = random.Random(f"delays {seed} {machine}")
        found, now, delay = [], 0.0, 0.0
        while now < until and machine >= self.num_reliable:
            notice_at = now + self.start_spread_seconds + lifetimes.expovariate(1 / self.mean_up_seconds)
            found.append(Period(now + delay, notice_at + self.notice_seconds))
            now = found[-1].ends_at + self.away_seconds
            delay = delays.uniform(0, self.start_spread_seconds)
        return [*found, Period(now + delay)]
