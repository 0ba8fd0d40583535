"""Discrete-event simulation of a cluster's goodput under failures.

The simulation assumes that a Decoupled DiLoCo learner never waits for the syncer or another learner, so it trains
whenever its hardware is available. The tests in ``tests/tools/simulate`` verify this assumption against the real
protocol.
"""

import bisect
import heapq
import itertools
import math
import random
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.tools.simulate.cluster import DATA_PARALLEL, ELASTIC, STREAMING, SYNCHRONOUS, Cluster

Numbers = NDArray[np.float64]


class ClusterRun:
    """Simulates one training run. The simulation's cost scales with the number of failures, not steps or chips.

    A slice is a group of chips that fail together. Failures that occur during a step take effect at the end of that
    step. If a learner is already paused, a failure only changes its number of working slices.

    Args:
        cluster: The cluster to simulate.
        method: The training method, one of ``METHODS``. With data parallelism, a failure pauses all slices.
        config: Provides H, P, tau and the wire format for streaming and synchronous DiLoCo.
        seed: Random seed for the failures.
        on_stop: Called after each pause with the learner id, the pause's start time and the fraction of working slices.
    """

    def __init__(
        self,
        cluster: Cluster,
        method: str,
        config: SyncerConfig | None = None,
        *,
        seed: int = 0,
        on_stop: Callable[[int, float, float], object] = lambda learner, since, share: None,
    ) -> None:
        self.now = 0.0
        self.num_failures = 0
        self.slice_steps = 0.0  # steps weighted by the number of working slices
        self._cluster = cluster
        self._method = method
        self._config = config or SyncerConfig()
        self._random = random.Random(seed)
        self._on_stop = on_stop
        self._queue: list[tuple[float, int, Callable[[int], None], int]] = []
        self._order = itertools.count()
        num_learners = cluster.num_learners + cluster.num_scavenged_learners
        base, remainder = divmod(cluster.num_slices, cluster.num_learners)
        self._size = np.array([base + (learner < remainder) for learner in range(num_learners)], float)
        self._up = self._size.copy()  # working slices
        self._ends = list(itertools.accumulate(self._size.tolist()))  # cumulative slice counts
        self._is_present = np.arange(num_learners) < cluster.num_learners
        self._steps = np.zeros(num_learners)
        self._barrier = float(self._config.sync_every)  # of the synchronous method
        self._stop_together = method in (DATA_PARALLEL, ELASTIC)
        self._is_elastic = method == ELASTIC or (cluster.elastic and not self._stop_together)
        self._is_working = np.ones(num_learners, bool)
        self._since = [0.0] * num_learners  # start of each learner's current work or pause
        self._stops: dict[int, float] = {}  # pause that follows each learner's current step
        self._useful = self._allocated = self._stepping = 0.0
        self._slowness = np.ones(num_learners)
        self._set_pace()
        self._schedule_failure()
        if math.isfinite(cluster.hours_between_slowdowns):
            for learner in range(num_learners):
                self._speed_up(learner)
        if cluster.num_scavenged_learners:
            self._after(3600 * (24 - cluster.scavenged_hours), self._scavenge, 1)

    @property
    def goodput(self) -> float:
        """The fraction of the allocated hardware time that was spent on training steps."""
        return self._useful / self._allocated

    @property
    def uptime(self) -> float:
        """The fraction of time in which at least one learner was training."""
        return self._stepping / self.now

    def run(self, until: float) -> None:
        """Advance the simulation to the given time in seconds."""
        while self._queue[0][0] <= until:
            at, _, action, argument = heapq.heappop(self._queue)
            self._advance(at)
            action(argument)
        self._advance(until)

    def _after(self, seconds: float, action: Callable[[int], None], argument: int = 0) -> None:
        heapq.heappush(self._queue, (self.now + seconds, next(self._order), action, argument))

    def _schedule_failure(self) -> None:
        num_chips = self._ends[-1] * self._cluster.chips_per_slice
        mean_seconds = 3600 * self._cluster.chip_hours_between_failures / num_chips
        self._after(mean_seconds * self._random.expovariate(1.0), self._fail)

    def _fail(self, _: int) -> None:
        self._schedule_failure()
        place = self._random.random() * self._ends[-1]
        learner = bisect.bisect_right(self._ends, place)
        if not self._is_present[learner] or self._ends[learner] - place > self._up[learner]:
            return  # that slice is already down
        self.num_failures += 1
        if self._is_elastic:
            self._up[learner] -= 1
            self._after(self._cluster.away_seconds * self._random.expovariate(1.0), self._repair, learner)
        self._stop(learner, self._cluster.shrink_seconds)

    def _repair(self, learner: int) -> None:
        self._up[learner] += 1
        self._stop(learner, self._cluster.grow_seconds)

    def _stop(self, learner: int, seconds: float) -> None:
        """Schedule a pause after the learner's current step. It lasts ``seconds``, or a full restart if not elastic."""
        unit = 0 if self._stop_together else learner
        if not self._is_working[unit]:
            return
        if unit not in self._stops:
            pace = float(self._pace[learner])
            self._after(pace - (self.now - self._since[unit]) % pace, self._pause, unit)
        seconds = seconds if self._is_elastic else self._cluster.restart_seconds
        self._stops[unit] = max(seconds, self._stops.get(unit, 0.0))

    def _pause(self, unit: int) -> None:
        self._is_working[unit], self._since[unit] = False, self.now
        self._after(self._stops.pop(unit), self._resume, unit)
        self._set_rates()

    def _resume(self, unit: int) -> None:
        self._on_stop(unit, self._since[unit], float(self._up[unit] / self._size[unit]))
        self._is_working[unit], self._since[unit] = True, self.now
        self._set_rates()

    def _slow_down(self, learner: int) -> None:
        self._slowness[learner] = self._cluster.slowdown
        self._set_pace()
        self._after(self._cluster.slowdown_seconds * self._random.expovariate(1.0), self._speed_up, learner)

    def _speed_up(self, learner: int) -> None:
        self._slowness[learner] = 1.0
        self._set_pace()
        self._after(
            3600 * self._cluster.hours_between_slowdowns * self._random.expovariate(1.0), self._slow_down, learner
        )

    def _scavenge(self, arrives: int) -> None:
        """Add or remove the scavenged (temporary) learners, which must download the parameters when they join."""
        cluster = self._cluster
        scavenged = range(self._cluster.num_learners, len(self._up))
        self._is_present[scavenged] = arrives
        self._set_pace()
        if arrives:
            self._steps[scavenged] = self._steps[: cluster.num_learners].min()
            copy_seconds = cluster.transfer_seconds(3 * cluster.num_parameters, "bf16")  # with the optimizer's state
            for learner in scavenged:
                self._stop(learner, cluster.grow_seconds + copy_seconds)
        elif self._stop_together:
            self._stop(0, cluster.shrink_seconds)
        hours = cluster.scavenged_hours if arrives else 24 - cluster.scavenged_hours
        self._after(3600 * hours, self._scavenge, not arrives)

    def _set_pace(self) -> None:
        cluster = self._cluster
        num_sites = self._cluster.num_sites + int(self._is_present[self._cluster.num_learners :].sum())
        self._step_seconds = np.resize(np.array(cluster.step_seconds, float), len(self._up)) * self._slowness
        slowest = float(self._step_seconds[self._is_present].max())
        stall = cluster.stall_seconds(self._method, self._config, num_sites=num_sites, step_seconds=slowest)
        self._pace = (np.full_like(self._up, slowest) if self._stop_together else self._step_seconds) + stall
        self._num_allocated = float(self._size[self._is_present].sum())
        self._set_rates()

    def _set_rates(self) -> None:
        """Compute each learner's steps per second, ignoring waits for other learners."""
        is_working = self._is_working[0] if self._stop_together else self._is_working & (self._up > 0)
        self._rates = (is_working & self._is_present) / self._pace
        self._totals_per_second = self._totals(self._rates)

    def _totals(self, steps: Numbers) -> tuple[float, float, float]:
        """Convert per-learner step counts into useful hardware time, uptime and steps summed over all slices."""
        return (
            float((steps * self._step_seconds) @ self._up),
            float((steps * self._pace).max()),
            float(steps @ self._up),
        )

    def _advance(self, at: float) -> None:
        seconds = at - self.now
        self.now = at
        if self._method in (STREAMING, SYNCHRONOUS):
            before = self._steps
            self._steps = (
                self._advance_streaming(seconds) if self._method == STREAMING else self._advance_synchronous(seconds)
            )
            useful, stepping, slice_steps = self._totals(self._steps - before)
        else:
            useful, stepping, slice_steps = (seconds * total for total in self._totals_per_second)
        self._useful += useful
        self._stepping += stepping
        self.slice_steps += slice_steps
        self._allocated += seconds * self._num_allocated

    def _advance_streaming(self, seconds: float) -> Numbers:
        """Advance the learners, keeping each within tau steps of the slowest."""
        reached = self._steps + self._rates * seconds
        last = reached[self._is_present].min()
        return np.where(self._is_present, np.minimum(reached, last + self._config.overlap_steps), self._steps)

    def _advance_synchronous(self, seconds: float) -> Numbers:
        """Advance the learners, with a barrier every H steps."""
        present = self._is_present
        every = self._config.sync_every
        reached = self._steps.copy()
        rates = self._rates[present]
        while True:
            missing = self._barrier - reached[present]
            with np.errstate(divide="ignore", invalid="ignore"):
                needed = float(np.where(missing > 0, missing / rates, 0.0).max())
            if needed > seconds:
                reached[present] = np.minimum(reached[present] + rates * seconds, self._barrier)
                return reached
            seconds -= needed
            reached[present] = self._barrier
            if rates.min():  # the learners stay in lockstep until the next event, so skip whole periods
                num_periods = seconds // (every / rates.min())
                seconds -= num_periods * every / rates.min()
                reached[present] += num_periods * every
                self._barrier += num_periods * every
            self._barrier += every


def measure(
    cluster: Cluster, method: str, config: SyncerConfig | None = None, *, days: float = 30.0, seed: int = 0
) -> dict[str, float]:
    """Simulate a run and return its metrics, keyed by the CLI's column names."""
    run = ClusterRun(cluster, method, config, seed=seed)
    run.run(until=86400 * days)
    return {
        "goodput_percent": 100 * run.goodput,
        "uptime_percent": 100 * run.uptime,
        "failures_per_day": run.num_failures / days,
        "slice_steps_per_second": run.slice_steps / run.now,
    }
