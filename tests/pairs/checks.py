"""Compares the runs of a job with and without its extra learner."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import NamedTuple

from pairs.jobs import SHARED, Job, Machine
from pairs.runs import Outcome, run_job

TOLERANCE = 0.05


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
    return [*_check_time(pair), *_check_work(pair), *_check_datasets(pair)]


def excess_seconds(pair: Pair) -> float:
    """Return the delay beyond the tolerance and the time to repeat the work that died with the extra learner."""
    repeat_seconds = pair.with_extra.interrupted[-1] / pair.job.examples_per_second
    return pair.with_extra.seconds - (1 + TOLERANCE) * pair.without.seconds - repeat_seconds


def _check_time(pair: Pair) -> Iterator[str]:
    if pair.extra.dataset == SHARED and excess_seconds(pair) > 0:
        yield f"later: the job took {pair.with_extra.seconds / pair.without.seconds:.2f} times as long"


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
            num_kept = outcome.trained[learner_id] - outcome.interrupted[learner_id]
            if outcome.merged[learner_id] < (1 - TOLERANCE) * num_kept:
                yield f"left out: {outcome.merged[learner_id]} of {num_kept} examples of the {name} data were merged"
