"""A cluster that fails, in virtual time that passes from event to event: how much of it does useful work.

It rests on one rule: a learner of Decoupled DiLoCo waits neither for the syncer nor for another learner, so it makes
all the steps that it has hardware for. ``tests/simulate`` holds that against both halves of the protocol.
"""

from __future__ import annotations

import bisect
import heapq
import itertools
import math
import random
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.simulate.cluster import DATA_PARALLEL, ELASTIC, STREAMING, SYNCHRONOUS, Cluster

Numbers = NDArray[np.float64]


class ClusterRun:
    """One run of a cluster. Its cost is in proportion to the number of failures, not to steps or chips.

    A failure takes effect at the end of the learner's step, as one with all others of that step. Those that come while
    it stands still only change the number of its slices.

    Args:
        cluster: what trains.
        method: one of ``METHODS``. All slices of a data-parallel run stop together.
        config: H, P, tau and wire format of the streaming and the synchronous method.
        seed: of the failures.
        on_stop: called when a learner has stood still: its number, since when, and the share of its slices now.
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
        self.slice_steps = 0.0  # steps, each counted by the slices that made it
        self._cluster = cluster
        self._method = method
        self._config = config or SyncerConfig()
        self._random = random.Random(seed)
        self._on_stop = on_stop
        self._queue: list[tuple[float, int, Callable[[int], None], int]] = []
        self._order = itertools.count()
        num_learners = cluster.num_learners + cluster.num_scavenged_learners
        least, more = divmod(cluster.num_slices, cluster.num_learners)
        self._size = np.array([least + (learner < more) for learner in range(num_learners)], float)
        self._up = self._size.copy()  # slices that are there
        self._ends = list(itertools.accumulate(self._size.tolist()))  # slices up to the last one of each learner
        self._is_here = np.arange(num_learners) < cluster.num_learners
        self._steps = np.zeros(num_learners)
        self._barrier = float(self._config.sync_every)  # of the synchronous method
        self._stop_together = method in (DATA_PARALLEL, ELASTIC)
        self._is_elastic = method == ELASTIC or (cluster.elastic and not self._stop_together)
        self._works = np.ones(num_learners, bool)
        self._since = [0.0] * num_learners  # when it last began to work, or to stand still
        self._stops: dict[int, float] = {}  # who will stand still after this step, and for how long
        self._useful = self._allocated = self._stepping = 0.0
        self._slowness = np.ones(num_learners)
        self._set_pace()
        self._expect_failure()
        if math.isfinite(cluster.hours_between_slowdowns):
            for learner in range(num_learners):
                self._speed_up(learner)
        if cluster.num_scavenged_learners:
            self._after(3600 * (24 - cluster.scavenged_hours), self._scavenge, 1)

    @property
    def goodput(self) -> float:
        """Share of the slices' time that was spent on steps."""
        return self._useful / self._allocated

    @property
    def uptime(self) -> float:
        """Share of the time in which somebody made steps."""
        return self._stepping / self.now

    def run(self, until: float) -> None:
        """Go on to this time, in seconds."""
        while self._queue[0][0] <= until:
            at, _, action, whom = heapq.heappop(self._queue)
            self._pass_time(at)
            action(whom)
        self._pass_time(until)

    # -------------------------------------------------------------------------------------------------------- events

    def _after(self, seconds: float, action: Callable[[int], None], whom: int = 0) -> None:
        heapq.heappush(self._queue, (self.now + seconds, next(self._order), action, whom))

    def _expect_failure(self) -> None:
        num_chips = self._ends[-1] * self._cluster.chips_per_slice
        mean_seconds = 3600 * self._cluster.chip_hours_between_failures / num_chips
        self._after(mean_seconds * self._random.expovariate(1.0), self._fail)

    def _fail(self, _: int) -> None:
        self._expect_failure()
        place = self._random.random() * self._ends[-1]
        learner = bisect.bisect_right(self._ends, place)
        if not self._is_here[learner] or self._ends[learner] - place > self._up[learner]:
            return  # that slice is away already
        self.num_failures += 1
        if self._is_elastic:
            self._up[learner] -= 1
            self._after(self._cluster.away_seconds * self._random.expovariate(1.0), self._return, learner)
        self._stop(learner, self._cluster.shrink_seconds)

    def _return(self, learner: int) -> None:
        self._up[learner] += 1
        self._stop(learner, self._cluster.grow_seconds)

    def _stop(self, learner: int, seconds: float) -> None:
        """At the end of the step; for ``seconds``, or as long as a restart takes."""
        unit = 0 if self._stop_together else learner
        if not self._works[unit]:
            return
        if unit not in self._stops:
            pace = float(self._pace[learner])
            self._after(pace - (self.now - self._since[unit]) % pace, self._stand, unit)
        seconds = seconds if self._is_elastic else self._cluster.restart_seconds
        self._stops[unit] = max(seconds, self._stops.get(unit, 0.0))

    def _stand(self, unit: int) -> None:
        self._works[unit], self._since[unit] = False, self.now
        self._after(self._stops.pop(unit), self._work, unit)
        self._set_rates()

    def _work(self, unit: int) -> None:
        self._on_stop(unit, self._since[unit], float(self._up[unit] / self._size[unit]))
        self._works[unit], self._since[unit] = True, self.now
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

    def _scavenge(self, comes: int) -> None:
        """Learners that are here for a part of the day come, with nothing, or go."""
        cluster = self._cluster
        come_and_go = range(self._cluster.num_learners, len(self._up))
        self._is_here[come_and_go] = comes
        self._set_pace()
        if comes:
            self._steps[come_and_go] = self._steps[: cluster.num_learners].min()
            copy_seconds = cluster.transfer_seconds(3 * cluster.num_parameters, "bf16")  # with the optimizer's state
            for learner in come_and_go:
                self._stop(learner, cluster.grow_seconds + copy_seconds)
        elif self._stop_together:
            self._stop(0, cluster.shrink_seconds)
        hours = cluster.scavenged_hours if comes else 24 - cluster.scavenged_hours
        self._after(3600 * hours, self._scavenge, not comes)

    # ------------------------------------------------------------------------------------------------- between events

    def _set_pace(self) -> None:
        """Seconds that each learner needs for a step."""
        cluster = self._cluster
        num_sites = self._cluster.num_sites + int(self._is_here[self._cluster.num_learners :].sum())
        self._step_seconds = np.resize(np.array(cluster.step_seconds, float), len(self._up)) * self._slowness
        slowest = float(self._step_seconds[self._is_here].max())
        stall = cluster.stall_seconds(self._method, self._config, num_sites=num_sites, step_seconds=slowest)
        self._pace = (np.full_like(self._up, slowest) if self._stop_together else self._step_seconds) + stall
        self._num_allocated = float(self._size[self._is_here].sum())
        self._set_rates()

    def _set_rates(self) -> None:
        """Steps a second of each learner that need not wait for others, and what they are worth."""
        works = self._works[0] if self._stop_together else self._works & (self._up > 0)
        self._rates = (works & self._is_here) / self._pace
        self._worth_a_second = self._worth(self._rates)

    def _worth(self, steps: Numbers) -> tuple[float, float, float]:
        """Of so many steps of each learner: time of slices at work, time in which somebody made steps, slice steps."""
        return (
            float((steps * self._step_seconds) @ self._up),
            float((steps * self._pace).max()),
            float(steps @ self._up),
        )

    def _pass_time(self, at: float) -> None:
        seconds = at - self.now
        self.now = at
        if self._method in (STREAMING, SYNCHRONOUS):
            before = self._steps
            self._steps = self._within_overlap(seconds) if self._method == STREAMING else self._past_barriers(seconds)
            useful, stepping, slice_steps = self._worth(self._steps - before)
        else:
            useful, stepping, slice_steps = (seconds * worth for worth in self._worth_a_second)
        self._useful += useful
        self._stepping += stepping
        self.slice_steps += slice_steps
        self._allocated += seconds * self._num_allocated

    def _within_overlap(self, seconds: float) -> Numbers:
        """Nobody is more than tau steps ahead of the last."""
        reached = self._steps + self._rates * seconds
        last = reached[self._is_here].min()
        return np.where(self._is_here, np.minimum(reached, last + self._config.overlap_steps), self._steps)

    def _past_barriers(self, seconds: float) -> Numbers:
        """All wait for each other every H steps."""
        here = self._is_here
        every = self._config.sync_every
        reached = self._steps.copy()
        rates = self._rates[here]
        while True:
            missing = self._barrier - reached[here]
            with np.errstate(divide="ignore", invalid="ignore"):
                needed = float(np.where(missing > 0, missing / rates, 0.0).max())
            if needed > seconds:
                reached[here] = np.minimum(reached[here] + rates * seconds, self._barrier)
                return reached
            seconds -= needed
            reached[here] = self._barrier
            if rates.min():  # all go in step from here on, until something happens: whole periods at once
                num_periods = seconds // (every / rates.min())
                seconds -= num_periods * every / rates.min()
                reached[here] += num_periods * every
                self._barrier += num_periods * every
            self._barrier += every


def measure(
    cluster: Cluster, method: str, config: SyncerConfig | None = None, *, days: float = 30.0, seed: int = 0
) -> dict[str, float]:
    """Simulate it; the results, by the names that the command line shows."""
    run = ClusterRun(cluster, method, config, seed=seed)
    run.run(until=86400 * days)
    return {
        "goodput_percent": 100 * run.goodput,
        "uptime_percent": 100 * run.uptime,
        "failures_per_day": run.num_failures / days,
        "slice_steps_per_second": run.slice_steps / run.now,
    }
