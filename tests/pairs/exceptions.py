"""The cases in which another machine may make a job worse. `docs/tuning.md` states them, and each has a bound."""

from __future__ import annotations

from collections.abc import Iterable

from hf_diloco.core.settings import SyncerConfig
from hf_diloco.protocol.syncer.link_policy import SMALLEST_FORMAT, relative_size
from hf_diloco.protocol.syncer.members import IDLE_STEPS, RETURN_SECONDS
from pairs.checks import Pair, excess_seconds, missing_work
from pairs.jobs import SHARED, Machine


def exception_for(pair: Pair, problem: str) -> str | None:
    """Return the exception whose bound covers a problem, if there is one. The bounds do not add up."""
    if problem.startswith(("less work", "left out")) and _was_abandoned(pair):
        return "the readers of a dataset were away for too long"
    if problem.startswith("later"):
        excess, bounds = excess_seconds(pair), _allowed_seconds(pair)
    elif problem.startswith("less work"):
        excess, bounds = missing_work(pair), _allowed_examples(pair)
    else:
        return None
    return next((name for name, bound in bounds.items() if excess <= bound), None)


def _was_abandoned(pair: Pair) -> bool:
    """Return whether the run has ended after waiting in vain for the learners that could have completed it."""
    job, extra, _, outcome = pair

    def is_overdue(machine: Machine) -> bool:
        if not machine.is_interrupted:
            return False
        kind, at_seconds, away_seconds = machine.incident
        wait_seconds = SyncerConfig.finish_wait_seconds if kind == "crash" else RETURN_SECONDS
        return machine.stays and wait_seconds <= min(away_seconds, outcome.seconds - at_seconds)

    if extra.dataset != SHARED and job.unit == "epochs":
        return is_overdue(extra) or all(map(is_overdue, job.machines))
    return bool(extra.incident) and extra.incident.kind == "quit" and all(map(is_overdue, job.machines))


def _allowed_seconds(pair: Pair) -> dict[str, float]:
    job, extra, _, outcome = pair
    used = [one for one, merged in zip(job.with_machine(extra).machines, outcome.merged, strict=True) if merged]
    bounds = {}
    if outcome.merged[-1] and any(machine.incident for machine in job.machines):
        bounds["it took over from an absent learner"] = _round_trip_seconds([extra])
    if extra.incident:
        bounds["the others had left the rest to it"] = _round_trip_seconds(job.machines)
    bounds["the last uploads are timed to within a fragment"] = _round_trip_seconds(used) / job.num_fragments
    if extra.incident and extra.incident.kind != "quit":
        timeout = max(SyncerConfig.finish_wait_seconds, IDLE_STEPS * job.step_seconds)
        bounds["the end waits for a silent learner"] = timeout
    if extra.incident and extra.incident.kind == "pause" and outcome.merged[-1] == outcome.trained[-1]:
        bounds["the end waits for an evaluation"] = extra.incident.away_seconds
    return bounds


def _allowed_examples(pair: Pair) -> dict[str, float]:
    job, extra, without, outcome = pair
    if job.unit != "steps":
        return {}
    uploading = [machine for machine in job.machines if machine.upload_seconds > extra.upload_seconds]
    num_omitted = sum(machine.examples_per_second * _round_trip_seconds([machine]) for machine in uploading)
    absent = [machine for machine in job.machines if machine.incident]
    num_omitted += sum(machine.examples_per_second * machine.incident.away_seconds for machine in absent)
    # The run ends when its fastest learner has taken the steps, so a faster one leaves the others less time.
    num_overtaken = sum(without.merged) * max(1 - job.with_machine(extra).num_examples / job.num_examples, 0)
    return {"a run by steps counts steps, not work": num_overtaken + num_omitted + outcome.interrupted[-1]}


def _round_trip_seconds(machines: Iterable[Machine]) -> float:
    """Return the longest time that one of these machines needs to upload and download the compressed model."""
    return relative_size(SMALLEST_FORMAT) * max(one.upload_seconds + one.download_seconds for one in machines)
