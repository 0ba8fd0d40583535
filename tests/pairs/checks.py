"""Compares the runs of a job with and without its extra learner."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

from pairs.jobs import SHARED, Job, Machine
from pairs.runs import Outcome, run_job

TOLERANCE = 0.05
# A link is fast if it uploads the model within this many steps.
FAST_UPLOAD_STEPS = 10
# A healthy machine on such a link must bring this share of the gain that its speed promises.
MIN_GAIN = 0.85


class Pair(NamedTuple):
    """A job and its two results."""

    job: Job
    extra: Machine
    without: Outcome
    with_extra: Outcome

    def __str__(self) -> str:
        return f"{self.job}\n  extra:     {self.extra}\n  without: {self.without}\n  with:    {self.with_extra}"


def run_pair(job: Job, extra: Machine) -> Pair:
    """Run a job without and with its extra learner."""
    return Pair(job, extra, run_job(job), run_job(job.with_machine(extra)))


def problems_of(pair: Pair) -> list[str]:
    """Return the ways in which the extra learner made the job worse. Each begins with its kind and a colon."""
    if pair.without.seconds == math.inf:
        return ["stuck: the run without the extra learner never saved its model"]
    if pair.with_extra.seconds == math.inf:
        return ["stuck: the run with the extra learner never saved its model"]
    return [*_check_time(pair), *_check_gain(pair), *_check_work(pair), *_check_datasets(pair)]


def excess_seconds(pair: Pair) -> float:
    """Return the delay beyond the tolerance."""
    return pair.with_extra.seconds - (1 + TOLERANCE) * pair.without.seconds


def _check_time(pair: Pair) -> Iterator[str]:
    if pair.extra.dataset == SHARED and excess_seconds(pair) > 0:
        yield f"later: the job took {pair.with_extra.seconds / pair.without.seconds:.2f} times as long"


def _check_gain(pair: Pair) -> Iterator[str]:
    """A healthy machine on a fast link shortens the job, or adds its work to a run by steps."""
    job, extra, without, outcome = pair
    if extra.incident or extra.dataset != SHARED or extra.upload_seconds > FAST_UPLOAD_STEPS * job.step_seconds:
        return
    seconds_left = job.ideal_seconds - extra.start_seconds
    seconds_together = seconds_left * job.with_machine(extra).ideal_seconds / job.ideal_seconds
    promised_seconds = seconds_left - seconds_together
    if -MIN_GAIN * promised_seconds < excess_seconds(pair) <= 0:
        yield f"no gain: it saved {without.seconds - outcome.seconds:.0f} of {promised_seconds:.0f} s"
    promised_work = seconds_together * extra.examples_per_second
    if job.unit == "steps" and outcome.merged[-1] < MIN_GAIN * promised_work - TOLERANCE * sum(outcome.merged):
        yield f"no gain: it added {outcome.merged[-1]} of {promised_work:.0f} examples"


def missing_work(pair: Pair) -> float:
    """Return by how many examples the merged work falls short of the tolerance."""
    return (1 - TOLERANCE) * _merged_work(pair.job, pair.without) - _merged_work(pair.job, pair.with_extra)


def _check_work(pair: Pair) -> Iterator[str]:
    if missing_work(pair) > 0:
        share = _merged_work(pair.job, pair.with_extra) / _merged_work(pair.job, pair.without)
        yield f"less work: {share:.2f} times as much was merged"


def _merged_work(job: Job, outcome: Outcome) -> int:
    """Count the merged examples, without those that were repeated or exceed the job's length."""
    if job.unit == "epochs":
        return sum(dataset.num_trained for dataset in outcome.coverage.values())
    return sum(outcome.merged) if job.unit == "steps" else min(sum(outcome.merged), job.num_examples)


def _check_datasets(pair: Pair) -> Iterator[str]:
    """A dataset whose reader stays is merged in full, or as far as that reader gets in a run by steps or tokens."""
    job, outcome = pair.job.with_machine(pair.extra), pair.with_extra
    for name, dataset in outcome.coverage.items():
        readers = [job.machines[learner_id] for learner_id in dataset.learner_ids]
        if not any(reader.stays for reader in readers):
            continue
        if job.unit == "epochs" and dataset.num_unread:
            yield f"left out: {dataset.num_unread} examples of the {name} data were not merged"
        if job.unit != "epochs" and len(readers) == 1:
            (learner_id,) = dataset.learner_ids
            if missing_own_work(outcome, learner_id) > 0:
                merged, trained = outcome.merged[learner_id], outcome.trained[learner_id]
                yield f"left out: {merged} of {trained} examples of the {name} data were merged"


def missing_own_work(outcome: Outcome, learner_id: int) -> float:
    """Return by how many examples a learner's merged work falls short of what survived its incident."""
    num_kept = outcome.trained[learner_id] - outcome.interrupted[learner_id]
    return (1 - TOLERANCE) * num_kept - outcome.merged[learner_id]
