"""Runs the job of one seed, and describes its outcome."""

import contextlib
import gc
import hashlib
import os
import pprint
import tempfile
from collections.abc import Callable
from dataclasses import dataclass, field

from fault_simulation import seams
from fault_simulation.departures import departures
from fault_simulation.disk import disk
from fault_simulation.network import Quality, network
from fault_simulation.scheduler import scheduler
from fault_simulation.threads import Thread

from recipes import events
from recipes.checks import Comparison, check_exits
from recipes.isolation import Terminals
from recipes.job import Job
from recipes.scenario import Scenario, draw_scenario


@dataclass
class Outcome:
    """The result of a seed. Its summary has a checksum of the steps, which is the same whenever it is repeated."""

    summary: str
    problems: list[str] = field(default_factory=list)
    log: str = ""


def compare(seed: int, draw: Callable[[int], Scenario] = draw_scenario) -> Outcome:
    """Run the job of a seed, and compare it with one machine."""
    scenario = draw(seed)
    outcome = Outcome(str(scenario))
    job = simulate(seed, scenario, lambda job: _operate(job, outcome))
    checksum = hashlib.sha256(repr([step[1:] for step in job.steps]).encode()).hexdigest()[:8]
    outcome.summary += f", steps {checksum}"
    outcome.problems += scheduler.problems
    outcome.log = log_of(job)
    return outcome


def simulate(seed: int, scenario: Scenario, operate: Callable[[Job], None]) -> Job:
    """Let a simulated user operate a job in a temporary directory. Call `isolation.install` first."""
    # Accelerate collects garbage, which must not run the finalizers of an earlier seed.
    gc.freeze()
    step_seconds = scenario.step_seconds
    scheduler.reset(seed)
    seams.stretch_polling(step_seconds)
    disk.reset(flush_seconds=0.002)
    departures.reset(seed, rejection_chance=0.0)
    links = Quality(latency_seconds=0.02, bytes_per_second=1e7, break_chance=0.0, redial_seconds=step_seconds / 4)
    network.reset(links, lambda *_: None)
    job = Job(scenario)
    user = scheduler.new_process("user")

    def main() -> None:
        operate(job)
        user.kill()

    Thread(main, process=user).start()
    with (
        tempfile.TemporaryDirectory(prefix="recipes-", dir="/dev/shm") as directory,
        contextlib.redirect_stdout(Terminals()),
        contextlib.redirect_stderr(Terminals()),
    ):
        os.chdir(directory)
        scheduler.run(user)
        os.chdir("/")
    return job


def _operate(job: Job, outcome: Outcome) -> None:
    getattr(events, job.scenario.event)(job)
    job.wait_until(lambda: not job.running)
    for program in job.running:
        scheduler.note(f"{program.process.name} waits at\n{program.stack}")
    outcome.problems += check_exits(job)
    if job.running:
        outcome.summary += ", unfinished"
    elif not outcome.problems:
        comparison = Comparison(job)
        outcome.problems += comparison.problems()
        outcome.summary += f", {comparison}"


def log_of(job: Job) -> str:
    lines = [(seconds, text) for seconds, _, text in scheduler.log]
    num_examples = 0
    for step in job.steps:
        num_examples += len(step.examples)
        rates = f"rate {step.scheduled_rate:.3g}, applied as {step.applied_rate:.3g}"
        text = f"{step.attempt.directory.name} STEP of {len(step.examples)} examples, {num_examples} in all, {rates}"
        lines.append((step.ended_at, f"{text}, rows {step.examples}"))
    lines.sort(key=lambda line: line[0])
    return "\n".join([pprint.pformat(job.scenario), *(f"{seconds:9.2f} s  {text}" for seconds, text in lines)])
