"""Holds back the first learners until the expected ones have the initial parameters, or a timeout expires."""

import math

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.syncer.membership.member_states import STARTED
from hf_diloco.protocol.syncer.membership.members import Member, Members


class StartGate:
    """Decides when training starts.

    Attributes:
        is_open: Whether training has started.
        opens_by: The latest start, which is known once a learner has the initial parameters.
    """

    def __init__(self, config: SyncerConfig, members: Members, *, is_open: bool) -> None:
        self.is_open = is_open
        self.opens_by = math.inf
        self._config = config
        self._members = members
        self._num_awaited = config.expected_learners

    def await_at_most(self, num_learners: int) -> None:
        """Open for fewer learners than expected, though not for fewer than a quorum."""
        self._num_awaited = max(min(num_learners, self._config.expected_learners), self._config.min_quorum)

    def advance(self, now: float) -> list[Member]:
        """Open the gate if it is time, and return the learners that may start but have not been told so."""
        if self.is_open and all(member.instruction in STARTED for member in self._members.values()):
            return []
        healed = [member for member in self._members.connected() if member.healed]
        if healed and not self.is_open:
            self.opens_by = min(self.opens_by, now + self._config.start_timeout_seconds)
            # The first merges should fit the links, but one that is slow to measure must not hold up a fast one.
            rates = [member.upload_meter.seconds_per_byte for member in healed if not member.upload_meter.is_probing]
            is_measured = len(rates) >= self._num_awaited or 0.0 in rates
            self.is_open = (len(healed) >= self._num_awaited and is_measured) or now >= self.opens_by
        return [member for member in healed if self.is_open and member.instruction not in STARTED]

    def waits_for(self, now: float) -> dict[str, float | None]:
        """Return the required and current learner counts, and the time left, for the status."""
        return {
            "learners_needed": self._num_awaited,
            "learners_here": sum(member.healed for member in self._members.connected()),
            "starts_in_seconds": None if self.opens_by == math.inf else max(self.opens_by - now, 0.0),
        }
