"""Says where the time of a run's machines went. The summary and the report both show it."""

import statistics
from typing import NamedTuple

from hf_diloco.storage.status_file import Status


class MachineTime(NamedTuple):
    """Shares of the time of ``num_machines`` machines over the whole run, which add up to 1.

    A replacement takes the place of the machine that it follows, so ``num_machines`` is the largest number of learners
    that were connected at once. They are no longer needed while the syncer alone writes the model.

    Attributes:
        merged: Training whose steps are in the global model. This is the run's goodput.
        pending: Training whose steps can still be merged.
        lost: Training whose steps were lost or rolled back.
        absent: No learner was running, or its script had not reached the training yet.
        waiting: A learner was joining, evaluating, saving or waiting for the run.
    """

    num_machines: int
    merged: float
    pending: float
    lost: float
    absent: float
    waiting: float


def machine_time(status: Status) -> MachineTime | None:
    """Divide the machines' time by each learner's tokens and mean speed. Return ``None`` if no speed was measured."""
    speeds = [row.mean_tokens_per_second for row in status.learners if row.mean_tokens_per_second]
    if not speeds or not status.run_seconds:
        return None

    # Learners that left long ago, or before their speed was measured, count as average ones.
    mean_speed = statistics.fmean(speeds)
    merged = status.departed_tokens_merged / mean_speed
    lost = max(status.departed_tokens_trained - status.departed_tokens_merged, 0) / mean_speed
    lost += status.tokens_undone / mean_speed
    pending = waiting = 0.0
    for row in status.learners:
        speed = row.mean_tokens_per_second or mean_speed
        merged += row.tokens_merged / speed
        lost += row.tokens_lost / speed
        pending += max(row.tokens_trained - row.tokens_merged - row.tokens_lost, 0) / speed
        phases = (row.starting_seconds, row.training_seconds, row.finishing_seconds)
        # A learner can still download the model after the run's clock has stopped.
        present = min(sum(seconds or 0.0 for seconds in phases), status.run_seconds)
        waiting += max(present - row.tokens_trained / speed, 0.0)

    num_machines = status.peak_learners or len(status.learners)
    accounted = merged + pending + lost + waiting
    absent = max(num_machines * (status.run_seconds - status.saving_seconds) - accounted, 0.0)
    total = accounted + absent
    return MachineTime(num_machines, merged / total, pending / total, lost / total, absent / total, waiting / total)


def machine_time_line(status: Status) -> str:
    """Format :func:`machine_time`."""
    if (time := machine_time(status)) is None:
        return "Time of the machines: unknown, because no learner's speed was measured"
    machines = f"{time.num_machines:,} machine{'s' * (time.num_machines > 1)}"
    pending = f"{time.pending:.0%} pending, " if round(time.pending, 2) else ""
    lost = "under 1%" if 0 < time.lost < 0.01 else f"{time.lost:.0%}"
    return (
        f"Time of {machines}: {time.merged:.0%} merged, {pending}{lost} lost, {time.absent:.0%} absent, "
        f"{time.waiting:.0%} starting or waiting"
    )
