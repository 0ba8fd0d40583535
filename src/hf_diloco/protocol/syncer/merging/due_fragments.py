"""Decides at which steps each fragment is due to be merged.

Early merges are more frequent, because learners diverge fastest then. At step t, the interval is t/16, until it reaches
H. Muon loses more between merges, and uses t/256. More than four learners use t/M², down to the same limit. Adapters
use t/48 with several learners. These extra merges wait for learners that are still receiving the previous
one, so they are usually at least two steps apart.
"""

import math
from collections.abc import Iterable

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.schedule import TrainingSpec
from hf_diloco.protocol.syncer.membership.members import Member

# Early in a run, the merge interval is the step count divided by a number between these.
_MIN_RAMP_DIVISOR, _MAX_RAMP_DIVISOR = 16, 256
# An adapter has no outer momentum to average out the noise of a divided batch, and its merges are small.
_ADAPTER_DIVISOR = 48


class DueFragments(dict[int, int]):
    """A queue of the fragments that are due to be merged, mapped to the outer step of their next version.

    Fragment p is due at each step s with s mod H = floor(p * H / P). If a queued fragment becomes due again, its step
    is updated but its position is not. With the default H, merges are more frequent early in the run, when the interval
    is at most 1/16 of the current step. Slow links stretch this schedule, and crashes compress it.
    """

    def __init__(self, config: SyncerConfig) -> None:
        super().__init__()
        self._sync_every = config.sync_every
        self._num_fragments = config.num_fragments
        self._has_ramp = config.is_automatic("sync_every")
        self._ramp_divisor = _MIN_RAMP_DIVISOR
        self.interval = float(self._sync_every)  # the current number of steps between merges of a fragment
        self.wanted_interval = self.interval  # the same on unlimited links
        self.max_interval = math.inf  # see crashes.py
        # An interval is divided into H turns, and each fragment is due at one of them. The run is this many turns
        # behind the usual schedule. Slow links raise the number, and the shorter interval after crashes lowers it.
        self._skipped_turns = 0.0

    def adapt(self, num_learners: int, training: TrainingSpec | None = None, *, is_adapter: bool = False) -> None:
        """Prolong the frequent early merges for many learners, for Muon, or for an adapter.

        All gain more from combining their batches, and so lose more between merges. The divisor never falls, because
        each change of it shifts the fragments' turns.
        """
        wanted = _MAX_RAMP_DIVISOR if training is not None and training.uses_muon else num_learners**2
        if is_adapter:
            wanted = _ADAPTER_DIVISOR if num_learners > 1 else _MIN_RAMP_DIVISOR
        self._ramp_divisor = min(max(self._ramp_divisor, wanted), _MAX_RAMP_DIVISOR)

    def advance(self, old: int, new: int, min_interval: float = 0.0) -> None:
        """Schedule the fragments that become due between the outer steps ``old`` and ``new``, each at most once."""
        usual_interval = float(self._sync_every)
        if self._has_ramp:
            usual_interval = min(max(new / self._ramp_divisor, 1.0), usual_interval)
        self.wanted_interval = min(usual_interval, self.max_interval)
        self.interval = max(self.wanted_interval, min_interval)
        for step in range(max(old, new - max(self._sync_every, math.ceil(self.interval))) + 1, new + 1):
            first = self._turn(step - 1)
            if self.interval != usual_interval:
                self._skipped_turns += self._turn(step) - first - self._sync_every / self.interval
            for turn in range(math.floor(first) + 1, math.floor(self._turn(step)) + 1):
                for fragment_index in range(self._num_fragments):
                    if turn % self._sync_every == self._turn_of(fragment_index):
                        self[fragment_index] = step

    def steps_until(self, fragment_index: int, outer_step: int) -> float:
        """Return the number of steps until a fragment becomes due, at the current interval."""
        num_turns = (self._turn_of(fragment_index) - self._turn(outer_step)) % self._sync_every
        return num_turns * self.interval / self._sync_every

    def num_intervals(self, first_step: int, last_step: int, min_interval: float) -> float:
        """Estimate how often each fragment becomes due between two steps, at intervals of at least ``min_interval``."""
        longest = max(min(self._sync_every, self.max_interval), min_interval)
        shortest = max(min_interval, 1.0) if self._has_ramp else longest
        # The interval is constant before and after these two steps, and grows in proportion to the step between them.
        ramp_start = min(max(shortest * self._ramp_divisor, first_step), last_step)
        ramp_end = min(max(longest * self._ramp_divisor, first_step), last_step)
        on_ramp = self._ramp_divisor * math.log(ramp_end / ramp_start)
        return (ramp_start - first_step) / shortest + on_ramp + (last_step - ramp_end) / longest

    def _turn(self, step: int) -> float:
        return self._equivalent_step(step) - self._skipped_turns

    def _turn_of(self, fragment_index: int) -> int:
        return fragment_index * self._sync_every // self._num_fragments

    def is_extra(self, last_step: int, step: int) -> bool:
        """Return whether a merge at ``step`` is one of the additional early ones, given the fragment's last merge."""
        return self.interval < self._sync_every and step - last_step < self._sync_every

    def _equivalent_step(self, step: int) -> int:
        """Convert ``step`` to the step at which a constant merge interval H gives the same number of merges."""
        # This is H ∫ ds / interval(s).
        if not self._has_ramp:
            return step
        if step < self._ramp_divisor:
            return self._sync_every * step
        ramp_steps = self._sync_every * self._ramp_divisor
        if step < ramp_steps:
            return round(ramp_steps * (1 + math.log(step / self._ramp_divisor)))
        return round(step + ramp_steps * math.log(self._sync_every))

    def expedite(self, delivering: Iterable[Member], open_fragments: Iterable[int], outer_step: int) -> None:
        """Schedule immediate rounds so that the remaining steps of departing learners are merged before they exit."""
        for member in delivering:
            for fragment_index in member.to_merge.difference(self, open_fragments, member.requests):
                if member.may_be_asked(fragment_index):
                    self[fragment_index] = outer_step

    def all_at(self, outer_step: int) -> None:
        """Schedule the final round of every fragment."""
        self.clear()
        self.update(dict.fromkeys(range(self._num_fragments), outer_step))
