"""What the syncer's state machine needs to know about the length and the data of a run."""

from __future__ import annotations

import math
import sys

from hf_diloco.protocol.syncer.members import Member


class Workload:
    """The work of a run, in shares of its length. This base class describes an endless run on shared data."""

    @property
    def last_step(self) -> int:
        """The global step at which the run is expected to end."""
        return sys.maxsize

    @property
    def counts_steps(self) -> bool:
        """Whether the run advances with its fastest learner, and not with the work of all."""
        return False

    @property
    def counts_epochs(self) -> bool:
        """Whether the run ends when its data is used up."""
        return False

    def share_left(self, member: Member, now: float) -> float:
        """Return the untrained share of the run that a learner could work on."""
        return math.inf

    def share_of_step(self, member: Member) -> float:
        """Return how far one step of a learner advances the run, or 0 if that is not known yet."""
        return 1 / self.last_step

    def shares_data(self, member: Member, other: Member) -> bool:
        """Return whether either learner could train on the data of the other."""
        return True
