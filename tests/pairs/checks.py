"""Compares the runs of a job with and without its extra learner."""

import math
from collections.abc import Iterator
from typing import NamedTuple

from pairs.jobs import SHARED, Job, Machine
from pairs.runs import STEP_SIZE, Outcome, run_job

TOLERANCE = 0.05
# A link is fast if it uploads the model within this many steps.
FAST_UPLOAD_STEPS = 10
# A healthy machine on such a link must bring this share of the gain that its speed promises.
MIN_GAIN = 0.85
# Weights and the outer optimizer change the length of a random walk, but by less than this factor.
MAX_DISTANCE_FACTOR = 4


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


def broken_promises(pair: Pair) -> list[str]:
    """Return the problems of a pair. Unless all its links pay, the two runs need only be sound."""
    return problems_of(pair) if pair.job.links_pay(pair.extra) else _faults_of(pair)


def _faults_of(pair: Pair) -> list[str]:
    with_extra = pair.job.with_machine(pair.extra)
    faults = [f"{fault}, without the extra learner" for fault in _check_run(pair.job, pair.without)]
    return faults + [f"{fault}, with the extra learner" for fault in _check_run(with_extra, pair.with_extra)]


def _check_run(job: Job, outcome: Outcome) -> Iterator[str]:
    """A run ends with true accounts, and with a model that has moved about as far as its merged steps."""
    if outcome.seconds == math.inf:
        yield "stuck: the run never saved its model"
        return
    num_steps = 0.0
    for who, machine in enumerate(job.machines):
        merged, reported, trained = outcome.merged[who], outcome.reported[who], outcome.trained[who]
        num_steps += merged / machine.batch_size
        # The report of each process's last step may be missing.
        num_unreported = (1 + machine.is_interrupted) * machine.batch_size
        if not max(merged, trained - num_unreported) <= reported <= trained:
            yield f"accounts: learner {who} trained {trained} examples, but has {reported} trained and {merged} merged"
        if abs(merged - outcome.taped[who]) >= 1:
            yield f"accounts: learner {who} has {merged} examples merged, but {outcome.taped[who]:g} on the tape"
    num_covered = sum(dataset.num_trained for dataset in outcome.coverage.values())
    if num_covered > sum(outcome.merged):
        yield f"accounts: the coverage has {num_covered} examples, but {sum(outcome.merged)} are merged"
    expected = STEP_SIZE * math.sqrt(num_steps)
    for distance in outcome.distances:
        if not expected / MAX_DISTANCE_FACTOR <= distance <= expected * MAX_DISTANCE_FACTOR:
            yield f"unsound: a fragment has moved by {distance:.3g} instead of about {expected:.3g}"


def problems_of(pair: Pair) -> list[str]:
    """Return the faults of both runs, or how the extra learner made the job worse, each as ``kind: details``."""
    if faults := _faults_of(pair):
        return faults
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
