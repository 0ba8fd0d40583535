"""Measures learner and syncer downtime in a chaos test. Times are in seconds since the start of the tape."""

import math
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

from hf_diloco.storage import events
from hf_diloco.tools.chaos.faults import Fault

Interval = tuple[float, float]


class Rejoin(NamedTuple):
    """The duration in seconds of each phase of a learner restart, or ``None`` if the phase was not observed."""

    learner_id: int
    detect: float | None  # from the kill until the syncer noticed; overlaps `start`
    start: float  # from the kill until the new process was admitted
    fetch: float | None  # from then until it held the global parameters
    first_merge: float | None  # from then until its first update was merged
    total: float | None
    link: None = None  # part of `start`: the tape does not record when a learner begins to connect
    load: None = None  # part of `first_merge`: the tape does not record the first step


def summary(values: Iterable[float | None]) -> dict[str, float | None]:
    """Return the count, median, 99th percentile and maximum of the values that are not ``None``."""
    known = sorted(value for value in values if value is not None)
    quantiles = {"median": 0.5, "p99": 0.99, "max": 1.0}
    return {"count": len(known)} | {
        name: known[round(q * (len(known) - 1))] if known else None for name, q in quantiles.items()
    }


def downtime(tape: Sequence[events.Event], faults: Sequence[tuple[Fault, Interval]], seconds: float) -> dict[str, Any]:
    """Compute the downtime statistics of the chaos report over the ``seconds`` that follow the first merge."""
    merges = [event.seconds for event in tape if isinstance(event, events.Round)]
    window = (merges[0], min(merges[0] + seconds, merges[-1])) if merges else (0.0, 0.0)
    starts = [event.seconds for event in tape if isinstance(event, events.Start)]
    outages = [(at, _next(starts, at)) for fault, (at, _) in faults if fault.kills_syncer]
    outages = _union(outages + [span for fault, span in faults if (fault.kind, fault.target) == ("stop", "syncer")])
    learner_ids = sorted({event.learner_id for event in tape if isinstance(event, events.Join)})
    rejoins = []
    down_seconds = 0.0
    all_away = [window]
    for learner_id in learner_ids:
        own = [(fault, span) for fault, span in faults if _hits_learner(fault, learner_id)]
        down = [span for fault, span in own if fault.kind == "stop"]
        for died_at, rejoin in _rejoins(tape, learner_id, [at for fault, (at, _) in own if fault.kind == "kill"]):
            rejoins.append(rejoin)
            down.append((died_at, died_at + rejoin.start))
        down_seconds += _length(_intersection(down, [window]))
        cut = [span for fault, span in own if fault.kind in ("cut", "one_way", "late")]
        all_away = _intersection(all_away, down + cut)
    learner_seconds = _length([window]) * len(learner_ids)
    returns = [(end, _next(merges, end)) for _, end in outages if end < math.inf]
    return {
        "share_left_by_faults": 1 - down_seconds / learner_seconds if learner_seconds else 1.0,
        "syncer_down_seconds": _length(_intersection(outages, [window])),
        "nobody_seconds": _length(all_away),
        "first_merge_after_syncer": [  # excludes later outages before the merge
            _length([span]) - _length(_intersection(outages, [span])) if span[1] < math.inf else None
            for span in returns
        ],
        "rejoins": [rejoin._asdict() for rejoin in rejoins],
        "rejoin": {phase: summary(getattr(one, phase) for one in rejoins) for phase in Rejoin._fields[1:]},
    }


def _hits_learner(fault: Fault, learner_id: int) -> bool:
    is_own = fault.learner_id == learner_id and fault.target in ("learner", "rank", "syncer+learner")
    return is_own or fault.target == "everything"


def _rejoins(tape: Sequence[events.Event], learner_id: int, kills: Sequence[float]) -> Iterator[tuple[float, Rejoin]]:
    """Yield the failure time and phase durations for each restart of a learner."""
    joins: dict[str, float] = {}  # by incarnation
    merged: dict[str, float] = {}
    leaves = []
    begins = []
    for event in tape:
        if isinstance(event, events.Join) and event.learner_id == learner_id:
            joins.setdefault(event.incarnation, event.seconds)
        elif isinstance(event, events.Leave) and event.learner_id == learner_id:
            leaves.append(event.seconds)
        elif isinstance(event, events.Begin) and learner_id in event.learner_ids:
            begins.append(event.seconds)
        elif isinstance(event, events.Round):
            for update in event.participants:
                merged.setdefault(update.incarnation, event.seconds)
    times = [*joins.values(), math.inf]
    for previous_at, incarnation, joined_at, next_at in zip(times, list(joins)[1:], times[1:], times[2:], strict=False):
        last_leave = max((at for at in leaves if previous_at <= at <= joined_at), default=joined_at)
        died_at = min((at for at in kills if previous_at <= at <= joined_at), default=last_leave)
        detected_at = _next(leaves, died_at)
        began_at = _next(begins, joined_at)
        merged_at = merged.get(incarnation)
        rejoin = Rejoin(
            learner_id,
            detect=detected_at - died_at if detected_at <= joined_at else None,
            start=joined_at - died_at,
            fetch=began_at - joined_at if began_at < next_at else None,
            first_merge=merged_at - began_at if merged_at is not None and began_at <= merged_at else None,
            total=None if merged_at is None else merged_at - died_at,
        )
        yield died_at, rejoin


def _next(times: Iterable[float], after: float) -> float:
    return min((at for at in times if at >= after), default=math.inf)


def _union(intervals: Iterable[Interval]) -> list[Interval]:
    merged: list[Interval] = []
    for begin, end in sorted(intervals):
        if merged and begin <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(merged[-1][1], end))
        elif end > begin:
            merged.append((begin, end))
    return merged


def _intersection(first: Iterable[Interval], second: Sequence[Interval]) -> list[Interval]:
    return _union((max(one[0], other[0]), min(one[1], other[1])) for one in first for other in second)


def _length(intervals: Iterable[Interval]) -> float:
    return sum(end - begin for begin, end in intervals)
