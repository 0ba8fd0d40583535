"""Draws a job, its machines, their links and what happens to them."""

import math
import random
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from hf_diloco.protocol.syncer.transfers.link_policy import SMALLEST_FORMAT, relative_size

MAX_SPEED_RATIO = 16
MAX_UPLOAD_STEPS = 5000
SHARED = "shared"
# Consecutive seeds add different machines to the same job, so that they can share the run without one.
SEEDS_PER_JOB = 4
# A link pays if it uploads the model in the smallest format within this share of the job's ideal time.
MAX_PAYING_SHARE = 0.1
# One job in this many may have slower links.
_JOBS_PER_SLOW_JOB = 5


class Incident(NamedTuple):
    """Something that happens to a machine. After a `quit`, its script has told the syncer that it will not return."""

    kind: Literal["pause", "preemption", "crash", "quit"]
    at_seconds: float
    away_seconds: float = math.inf


@dataclass(frozen=True, kw_only=True)
class Machine:
    """One learner. Its link transfers the model in bf16 in the given times, which are 0 beside the syncer."""

    step_seconds: float
    batch_size: int = 1  # Each example has one token.
    upload_seconds: float = 0.0
    download_seconds: float = 0.0
    dataset: str = SHARED
    num_examples: int  # in that dataset
    start_seconds: float = 0.0
    incident: Incident | None = None

    @property
    def examples_per_second(self) -> float:
        return self.batch_size / self.step_seconds

    @property
    def stays(self) -> bool:
        return self.incident is None or self.incident.away_seconds < math.inf

    @property
    def is_interrupted(self) -> bool:
        return self.incident is not None and self.incident.kind != "pause"

    def __str__(self) -> str:
        parts = [
            f"steps of {self.step_seconds:.3g} s",
            f"batch {self.batch_size}",
            f"{self.num_examples} {self.dataset} examples",
        ]
        if self.upload_seconds:
            parts.append(f"upload {self.upload_seconds:.0f} s, download {self.download_seconds:.0f} s")
        else:
            parts.append("beside the syncer")
        if self.start_seconds:
            parts.append(f"starts at {self.start_seconds:.0f} s")
        if self.incident:
            kind, at_seconds, away_seconds = self.incident
            parts.append(f"{kind} at {at_seconds:.0f} s for {away_seconds:.0f} s")
        return ", ".join(parts)


@dataclass(frozen=True, kw_only=True)
class Job:
    """A job with the default settings, and its machines by learner id."""

    unit: Literal["steps", "epochs", "tokens", "recipe steps"]
    length: int
    machines: tuple[Machine, ...]
    num_fragments: int = 4

    @property
    def examples_per_second(self) -> float:
        return sum(machine.examples_per_second for machine in self.machines)

    @property
    def step_seconds(self) -> float:
        """The step time of the fastest machine."""
        return min(machine.step_seconds for machine in self.machines)

    @property
    def ideal_seconds(self) -> float:
        """The duration with shared data, without transfers and incidents."""
        if self.unit == "steps":
            return self.length * self.step_seconds
        return self.num_examples / self.examples_per_second

    @property
    def num_examples(self) -> int:
        """The examples that the length asks for, with shared data. The first machine defines a recipe."""
        first = self.machines[0]
        per_unit = {
            "steps": self.step_seconds * self.examples_per_second,
            "epochs": first.num_examples,
            "tokens": 1,
            "recipe steps": first.batch_size,
        }
        return round(self.length * per_unit[self.unit])

    @property
    def max_upload_seconds(self) -> float:
        """The largest ``Machine.upload_seconds`` of a link that pays."""
        return MAX_PAYING_SHARE * self.ideal_seconds / relative_size(SMALLEST_FORMAT)

    def links_pay(self, extra: Machine) -> bool:
        """Return whether the links of all machines pay, including that of an extra one."""
        return all(machine.upload_seconds <= self.max_upload_seconds for machine in (*self.machines, extra))

    def with_machine(self, extra: Machine) -> Job:
        return replace(self, machines=(*self.machines, extra))

    def __str__(self) -> str:
        lines = [f"  learner {learner_id}: {machine}" for learner_id, machine in enumerate(self.machines)]
        return "\n".join([f"{self.length} {self.unit}, {self.num_fragments} fragments", *lines])


class _Fleet(NamedTuple):
    """What the machines of a pair have in common. They differ either in their step time or in their batch."""

    min_step_seconds: float
    varies_batch: bool

    def draw_machine(self, rng: random.Random) -> Machine:
        ratio = rng.choice([1, 1, 1, 2, 4, 8, MAX_SPEED_RATIO])
        # Half of the links are drawn from the range in which the syncer has to choose between the learners.
        upload_seconds = self.min_step_seconds * _log_uniform(rng, rng.choice([1, 200]), MAX_UPLOAD_STEPS)
        return Machine(
            step_seconds=self.min_step_seconds * (1 if self.varies_batch else ratio),
            batch_size=ratio if self.varies_batch else 1,
            upload_seconds=upload_seconds,
            download_seconds=upload_seconds / rng.choice([1, 5, 5]),
            num_examples=0,
        )


def draw_pair(seed: int, scale: float = 1.0) -> tuple[Job, Machine]:
    """Draw a job and an extra machine for it. `scale` multiplies the length of the job."""
    job, extra = draw_pair_on_any_links(seed, scale)
    job_number = seed // SEEDS_PER_JOB
    if job_number % _JOBS_PER_SLOW_JOB == 0:
        return job, extra
    rng = random.Random(f"links {job_number}")
    machines = tuple(_on_paying_link(rng, machine, job) for machine in job.machines)
    return replace(job, machines=machines), _on_paying_link(random.Random(f"extra link {seed}"), extra, job)


def _on_paying_link(rng: random.Random, machine: Machine, job: Job) -> Machine:
    """Replace a link that does not pay with one that is at most ten times as fast as it has to be."""
    if machine.upload_seconds <= job.max_upload_seconds:
        return machine
    upload_seconds = job.max_upload_seconds * _log_uniform(rng, 0.1, 1)
    download_seconds = upload_seconds * machine.download_seconds / machine.upload_seconds
    return replace(machine, upload_seconds=upload_seconds, download_seconds=download_seconds)


def draw_pair_on_any_links(seed: int, scale: float = 1.0) -> tuple[Job, Machine]:
    """Draw a pair without limiting its links to those that pay. The pins and the regression tests use these pairs."""
    rng = random.Random(f"job {seed // SEEDS_PER_JOB}")
    fleet = _Fleet(_log_uniform(rng, 0.25, 30), varies_batch=rng.random() < 0.25)
    job = _draw_job(rng, fleet, scale)
    return job, _draw_extra(random.Random(f"extra {seed}"), fleet, job)


def _draw_job(rng: random.Random, fleet: _Fleet, scale: float) -> Job:
    machines = [fleet.draw_machine(rng) for _ in range(rng.choice([1, 1, 1, 1, 1, 2, 2, 3]))]
    if rng.random() < 0.4:
        machines[0] = _beside_syncer(machines[0])

    # The cost of a run grows with the steps of all its machines.
    num_steps = round(scale * _log_uniform(rng, 200, max(600 / len(machines), 200)))
    job = Job(unit="steps", length=num_steps, machines=tuple(machines), num_fragments=rng.choice([2, 2, 3, 4]))
    num_tokens = job.num_examples
    num_epochs = rng.choice([1, 1, 3])
    lengths = {"steps": num_steps, "epochs": num_epochs, "tokens": num_tokens}
    lengths["recipe steps"] = num_tokens // machines[0].batch_size
    unit = rng.choice(["steps", "epochs", "epochs", "tokens", "recipe steps"])
    machines = [
        replace(machine, num_examples=num_tokens // num_epochs, incident=_draw_base_incident(rng, job.ideal_seconds))
        for machine in machines
    ]
    return replace(job, unit=unit, length=lengths[unit], machines=tuple(machines))


def _draw_extra(rng: random.Random, fleet: _Fleet, job: Job) -> Machine:
    extra = replace(fleet.draw_machine(rng), num_examples=job.machines[0].num_examples)
    if job.machines[0].upload_seconds and rng.random() < 0.4:
        extra = _beside_syncer(extra)
    if rng.random() < 0.15:
        share = min(extra.examples_per_second / job.examples_per_second, 1) * rng.uniform(0.3, 1.2)
        extra = replace(extra, dataset="own", num_examples=math.ceil(share * extra.num_examples))
    if rng.random() < 0.3:
        extra = replace(extra, start_seconds=job.ideal_seconds * rng.uniform(0.02, 0.95))
    return replace(extra, incident=_draw_extra_incident(rng, extra, job))


def _beside_syncer(machine: Machine) -> Machine:
    return replace(machine, upload_seconds=0.0, download_seconds=0.0)


def _draw_base_incident(rng: random.Random, seconds: float) -> Incident | None:
    if rng.random() < 0.7:
        return None
    kind = rng.choice(["pause", "preemption"])
    return Incident(kind, seconds * rng.uniform(0.1, 0.9), seconds * rng.uniform(0.05, 0.6))


def _draw_extra_incident(rng: random.Random, extra: Machine, job: Job) -> Incident | None:
    if rng.random() < 0.45:
        return None
    # The incident has to come before the end, which the extra machine brings forward.
    seconds = job.ideal_seconds
    speedup = seconds / job.with_machine(extra).ideal_seconds
    at_seconds = extra.start_seconds + (seconds - extra.start_seconds) / speedup * rng.uniform(0.1, 1)
    kind = rng.choice(["pause", "preemption", "crash", "quit"])
    returns = kind == "pause" or (kind != "quit" and rng.random() < 0.5)
    return Incident(kind, at_seconds, seconds * rng.uniform(0.05, 0.6) if returns else math.inf)


def _log_uniform(rng: random.Random, low: float, high: float) -> float:
    return math.exp(rng.uniform(math.log(low), math.log(high)))
