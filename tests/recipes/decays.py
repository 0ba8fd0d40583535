"""Checks that a loop which sets its rate by its own count trains through its whole decay, in every kind of run."""

import random
from collections.abc import Iterator
from dataclasses import replace

from fault_simulation.scheduler import scheduler

from recipes.checks import check_exits
from recipes.compare import Outcome, log_of, simulate
from recipes.counts import draw_loop
from recipes.job import Job, Script
from recipes.scenario import Machine, Scenario
from recipes.training import make_dataset

_KINDS = ("steps", "epochs", "tokens", "undistributed epochs", "prefetch")
_NUM_STEPS = 120
# A count has a margin of two steps, and another two pass until a learner hears of the others' work.
_MAX_LAG_STEPS = 4
# Toward the end, it trails by a quarter of the steps that are left, and a slow learner only estimates those.
_MAX_LAG_FACTOR = 1.5


def draw_decay(seed: int, kind: str) -> Scenario:
    """Draw a loop of 120 steps without accumulation, for a fast machine and one or two others."""
    rng = random.Random(f"{seed} decay")
    scenario = draw_loop(seed)
    is_by_epochs = kind.endswith("epochs")
    recipe = replace(
        scenario.recipe,
        shape="epochs" if is_by_epochs else "break",
        batch_size=4,
        accumulation=1,
        max_steps=None if is_by_epochs else _NUM_STEPS,
        num_epochs=2 if is_by_epochs else None,
        num_rows=4 * _NUM_STEPS // (2 if is_by_epochs else 1),
        warmup_steps=0,
        save_steps=0,
        num_prefetched=rng.choice([3, 4]) if kind == "prefetch" else 0,
    )
    slowdowns = [1, 3 if recipe.num_prefetched else rng.choice([3, 10]), *rng.choice([[], [1.1]])]
    machines = tuple(Machine(recipe, one * scenario.step_seconds / recipe.step_size, 0.0) for one in slowdowns)
    return replace(scenario, recipe=recipe, machines=machines, event="none")


def check_decay(seed: int) -> Outcome:
    """Run the job of a seed. Any five seeds in a row have each kind of run once."""
    kind = _KINDS[seed % len(_KINDS)]
    scenario = draw_decay(seed, kind)
    outcome = Outcome(f"{kind}, {len(scenario.machines)} machines")

    def operate(job: Job) -> None:
        if kind == "tokens":
            num_tokens = sum(len(row["input_ids"]) for row in make_dataset(scenario.recipe))
            job.start_syncer(total_steps=None, total_tokens=num_tokens)
        else:
            job.start_syncer()
        for machine in scenario.machines:
            job.join(machine, **{"distribute_data": "0"} if kind == "undistributed epochs" else {})
        job.wait_until(lambda: not job.running)
        outcome.problems += check_exits(job)
        if outcome.problems:
            return
        for script in job.scripts:
            outcome.problems += _check_last_rate(job, script, scenario.recipe.peak_rate)
        last_rates = (script.attempt.steps[-1].scheduled_rate / scenario.recipe.peak_rate for script in job.scripts)
        outcome.summary += f", last rates at {', '.join(f'{rate:.0%}' for rate in last_rates)} of the peak"

    job = simulate(seed, scenario, operate)
    outcome.problems += scheduler.problems
    outcome.log = log_of(job)
    return outcome


def _check_last_rate(job: Job, script: Script, peak_rate: float) -> Iterator[str]:
    """Compare the linear decay with the time that is left. The learner has heard of the run one step earlier."""
    name, steps = script.process.name, script.attempt.steps
    first_at, last_at = job.steps[0].began_at, job.scripts[0].attempt.steps[-1].ended_at
    share_left = (last_at - steps[-2].began_at) / (last_at - first_at)
    highest = peak_rate * (_MAX_LAG_FACTOR * share_left + _MAX_LAG_STEPS / _NUM_STEPS)
    if steps[-1].scheduled_rate > highest:
        yield f"rate: {name} ends at {steps[-1].scheduled_rate:.3g} instead of at most {highest:.3g}"
    if script.attempt.counts[-1][1] < _NUM_STEPS:
        yield f"count: {name} ends at step {script.attempt.counts[-1][1]}"
