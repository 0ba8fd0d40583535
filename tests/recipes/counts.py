"""Checks that an unedited loop takes all of its own steps, in pace with the run."""

import math
import random
from collections.abc import Iterator
from dataclasses import replace

from recipes.job import Job, Script, train_alone
from recipes.scenario import Machine, Scenario, draw_scenario
from recipes.training import Attempt, Step

_UNEDITED_SHAPES = ("epochs", "by hand", "break", "while")
# A loop keeps up to 20 % of a run this short in reserve, and needs a few steps to hear of the others' work.
_MAX_LAG_SHARE = 0.2
_MAX_LAG_STEPS = 4
_NUM_STEPS_TO_HEAR = 4


def draw_loop(seed: int) -> Scenario:
    """Draw an unedited loop that decays its rate by its own count and saves at its last step, on several machines."""
    rng = random.Random(f"{seed} counts")
    shape = rng.choice(_UNEDITED_SHAPES)
    is_by_epochs = shape in ("epochs", "by hand") or (shape == "break" and rng.random() < 0.5)
    num_steps, num_epochs = rng.choice([60, 120]), rng.choice([1, 2, 3])
    scenario = draw_scenario(seed)
    recipe = replace(
        scenario.recipe,
        shape=shape,
        accumulation=rng.choice([1, 1, 2]),
        max_steps=None if is_by_epochs else num_steps,
        num_epochs=num_epochs if is_by_epochs else None,
        data="table",
        schedule="linear",
        rate_source="own count",
        loss="mean",
        saves_in_loop=True,
        finds_batch_size=False,
        token_budget=0,
        best_after=0,
        compares_examples=rng.random() < 0.5,
    )
    num_passes = num_epochs if is_by_epochs else rng.choice([0.3, 1.6])
    recipe = replace(recipe, num_rows=round(num_steps * recipe.step_size / num_passes))
    example_seconds = scenario.step_seconds / recipe.step_size
    slowdowns = [1, *(rng.choice([1, 1, 1.5, 3, 10]) for _ in range(rng.randint(1, 3)))]
    machines = [Machine(recipe, one * example_seconds, rng.uniform(0, 3) * scenario.step_seconds) for one in slowdowns]
    event = rng.choice(["none", "late_join", "departure", "crash", "syncer_crash", "stop"])
    return replace(
        scenario, recipe=recipe, machines=tuple(machines), states_length=True, states_batch=False, event=event
    )


def check_counts(job: Job, num_examples: int) -> Iterator[str]:
    """Compare the counts of a finished job with one machine, which trains ``num_examples``."""
    if job.scenario.recipe.shape not in _UNEDITED_SHAPES:
        return
    for script in job.scripts:
        counts = [count for _, count in script.attempt.counts]
        if script.exit_code != 0 or script.is_interrupted or not counts:
            continue
        num_steps = len(train_alone(script.attempt.recipe).steps)
        if counts[-1] < num_steps:
            yield f"count: {script.process.name} ends at step {counts[-1]} of {num_steps}"
        yield from _check_pace(job, script, num_steps, num_examples)


def _check_pace(job: Job, script: Script, num_steps: int, num_examples: int) -> Iterator[str]:
    """Check the count with which a loop trains. What it has missed before it joined may still be missing."""
    attempt = script.attempt
    # A process that is killed or stopped may have trained examples that are trained again.
    lasting = [step for step in job.steps if not _script_of(job, step.attempt).is_interrupted]
    first_count = attempt.counts[0][1] - 1

    def run_step(steps: list[Step], seconds: float) -> float:
        return num_steps * min(sum(len(one.examples) for one in steps if one.ended_at <= seconds) / num_examples, 1)

    own = attempt.steps
    num_missed = max(run_step(job.steps, own[0].began_at) - first_count, 0) if own else 0
    max_lag = num_missed + math.ceil(_MAX_LAG_SHARE * num_steps) + _MAX_LAG_STEPS
    for earlier, step in zip(own, own[_NUM_STEPS_TO_HEAR:], strict=False):
        count = min(count for seconds, count in attempt.counts if seconds >= step.ended_at)
        if (reached := run_step(lasting, earlier.ended_at)) - count > max_lag:
            yield f"pace: {script.process.name} trains at step {count} after the run has reached {reached:.0f}"
            return


def _script_of(job: Job, attempt: Attempt) -> Script:
    return next(script for script in job.scripts if script.attempt is attempt)
