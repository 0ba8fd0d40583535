"""Users who get a message about their batch, length or rate, and do what it says.

Each function starts a job that draws the message, and takes the new settings from its text. It returns what the run
should then train. Every remedy is followed with a Trainer, a loop with `accelerator.accumulate`, and a loop that
counts its accumulation by itself.
"""

import math
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from statistics import median
from typing import NamedTuple

from fault_simulation.scheduler import scheduler
from fault_simulation.services import hf_diloco

from recipes.checks import count
from recipes.compare import Outcome, log_of, simulate
from recipes.job import Job
from recipes.scenario import Machine, Recipe, Scenario, Shape
from recipes.training import read_marks

_NUM_STEPS = 48
_BATCH = 6
_NUM_EXAMPLES = _NUM_STEPS * _BATCH
_TOLERANCE = 0.05


class Expected(NamedTuple):
    """The recipe's steps and batch, the examples in the final model, and the factor on the latest processes' rate."""

    num_steps: int | None = _NUM_STEPS
    num_examples: int = _NUM_EXAMPLES
    batch_size: int | None = _BATCH
    rate_factor: float = 1.0


def divided_batch(job: Job) -> Expected:
    """Restart three learners that have kept their device batch, with the setting that divides it."""
    job.start()
    _read(job, "restart the learners with HF_DILOCO_DIVIDE_BATCH=on")
    recipe = job.scenario.recipe
    _restart(job, recipe, divide_batch="on")
    return Expected(num_examples=_NUM_STEPS * recipe.step_size, batch_size=recipe.step_size)


def edited_loop(job: Job) -> Expected:
    """Let the accelerator count the batches of a loop whose combined batch is too large."""
    job.start()
    _, accumulation = _read(job, r"edit the script: pass gradient_accumulation_steps=(\d+)")
    _restart(job, replace(job.scenario.recipe, shape="epochs", accumulation=accumulation))
    return Expected()


def epochs_of_accumulating_loop(job: Job) -> Expected:
    """Restart learners with a loop that accumulates by its own count, whose scheduler no longer shows its epochs."""
    job.start()
    _read(job, "combined batch")
    recipe = replace(job.scenario.recipe, batch_size=2, accumulation=3)
    _restart(job, recipe)
    _, epochs = _read(job, r"Pass --epochs (\d+) to `hf-diloco join`")
    _restart(job, recipe, epochs)
    return Expected(rate_factor=math.sqrt(3))


def explicit_epochs(job: Job) -> Expected:
    job.start()
    _read(job, "pass --epochs to each `hf-diloco join`")
    _start_new_run(job, epochs=2)
    return Expected(rate_factor=math.sqrt(3))


def explicit_steps(job: Job) -> Expected:
    job.start()
    _read(job, "--total-steps to `hf-diloco syncer`")
    _start_new_run(job, total_steps=_NUM_STEPS)
    return Expected()


def stated_batch(job: Job) -> Expected:
    """Resume a run whose batch a machine with half of it has set."""
    first, second = job.scenario.machines
    job.start_syncer()
    job.join(first, replace(first.recipe, batch_size=1))
    job.wait_until(lambda: job.steps)
    job.join(second)
    _, size = _read(job, r"resume the run with --recipe-batch-size (\d+)")
    _stop(job)
    job.start_syncer(recipe_batch_size=size)
    job.join(second)
    # The new size applies to the remaining steps.
    num_done = count(job.steps) // (_BATCH // 2)
    return Expected(num_examples=count(job.steps) + (_NUM_STEPS - num_done) * _BATCH)


def length_of_run(job: Job) -> Expected:
    """Give a learner that is refused for its length that of the run."""
    machine = _join_with_twice_the_length(job)
    if machine.recipe.max_steps:
        _, max_steps = _read(job, r"Set max_steps=(\d+)")
        job.join(machine, replace(machine.recipe, max_steps=max_steps))
    else:
        _, epochs = _read(job, r"Pass --epochs (\d+) to `hf-diloco join`")
        job.join(machine, epochs=epochs)
    return Expected()


def length_of_learner(job: Job) -> Expected:
    """Give the run the length of a learner that it has refused."""
    machine = _join_with_twice_the_length(job)
    text, length = _read(job, r"resume the run with --(?:epochs|total-steps) (\d+)")
    _stop(job)
    is_by_epochs = "--epochs" in text
    job.start_syncer(**{"epochs" if is_by_epochs else "total_steps": length})
    job.join(machine, _doubled(machine.recipe), length if is_by_epochs else None)
    return Expected(2 * _NUM_STEPS, 2 * _NUM_EXAMPLES)


def scaled_rate(job: Job) -> Expected:
    """Change the rate of a run, after a learner with another one has been refused."""
    (machine,) = job.scenario.machines
    job.start()
    job.wait_until(lambda: len(job.steps) > 4)
    job.scripts[-1].kill()
    job.join(machine, replace(machine.recipe, peak_rate=machine.recipe.peak_rate / 2))
    _read(job, "resume the run with --lr-scale 0.5")
    _stop(job)
    job.outputs = job.outputs.with_name("new-outputs")
    job.start_syncer(lr_scale=0.5)
    job.join(machine)
    return Expected(rate_factor=0.5)


def rate_after_restart(job: Job) -> Expected:
    """Compute the rate from the run's step, after the only learner has started its count again."""
    (machine,) = job.scenario.machines
    job.start()
    job.wait_until(lambda: len(job.steps) > _NUM_STEPS // 2)
    job.scripts[-1].kill()
    job.join(machine)
    _read(job, r"no learner's count has kept up.*hf_diloco\.recipe_step")
    _restart(job, replace(job.scenario.recipe, rate_source="recipe_step"))
    return Expected()


def rate_of_a_loop(job: Job) -> Expected:
    """Change nothing, because a loop's steps and epochs follow the run."""
    job.start()
    _read(job, "The learning rate changes without a scheduler")
    return Expected(2 * _NUM_STEPS, 2 * _NUM_EXAMPLES, rate_factor=math.sqrt(3))


def _read(job: Job, pattern: str) -> tuple:
    """Wait until a terminal shows the pattern, and return the text that matches and the numbers in its groups."""

    def search() -> re.Match[str] | None:
        return re.search(pattern, "\n".join(line for one in (*job.scripts, *job.syncers) for line in one.terminal))

    job.wait_until(search)
    found = search()
    assert found, f"no terminal shows {pattern!r}"
    return found[0], *map(int, found.groups())


def _restart(job: Job, recipe: Recipe, epochs: int | None = None, **settings: str) -> None:
    for script in job.scripts:
        script.terminate()
    job.wait_until(lambda: not any(script.process.is_alive for script in job.scripts))
    for machine in job.scenario.machines:
        job.join(machine, recipe, epochs, **settings)


def _stop(job: Job) -> None:
    hf_diloco("stop", job.path)
    for script in job.scripts:
        script.is_interrupted = True
    job.wait_until(lambda: not job.running)


def _start_new_run(job: Job, epochs: int | None = None, **flags: object) -> None:
    for program in job.running:
        program.kill()
    job.path, job.outputs = job.path.with_name("new-run"), job.outputs.with_name("new-outputs")
    job.start_syncer(**flags)
    for machine in job.scenario.machines:
        job.join(machine, epochs=epochs)


def _doubled(recipe: Recipe) -> Recipe:
    if recipe.max_steps:
        return replace(recipe, max_steps=2 * recipe.max_steps)
    return replace(recipe, num_epochs=2 * recipe.num_epochs)


def _join_with_twice_the_length(job: Job) -> Machine:
    (machine,) = job.scenario.machines
    job.start()
    job.wait_until(lambda: len(job.steps) > 4)
    recipe = _doubled(machine.recipe)
    _restart(job, recipe, recipe.num_epochs if job.scenario.states_length else None)
    return machine


class Case(NamedTuple):
    follow: Callable[[Job], Expected]
    shape: Shape
    num_machines: int
    changes: dict[str, object]
    states_length: bool = False


_WHOLE = {"batch_size": _BATCH, "accumulation": 1}
_BY_STEPS = {"max_steps": _NUM_STEPS, "num_epochs": None, "num_rows": 1000}
_DECAY_BY_CALLBACK = {"schedule": "constant", "rate_source": "own count", "save_steps": 2}
_BY_EPOCHS_SHAPES: list[Shape] = ["trainer", "epochs", "by hand"]
_BY_STEPS_SHAPES: list[Shape] = ["trainer", "break", "by hand"]

CASES = [
    *(Case(divided_batch, shape, 3, _WHOLE | {"save_steps": 2}) for shape in ("trainer", "epochs")),
    Case(edited_loop, "by hand", 3, {"save_steps": 2}, states_length=True),
    Case(divided_batch, "trainer", 3, _WHOLE | _BY_STEPS | {"data": "stream"}),
    Case(divided_batch, "trainer", 3, _WHOLE | _BY_STEPS | {"data": "files"}),
    Case(divided_batch, "break", 3, _WHOLE | _BY_STEPS | {"batch_size": 2 * _BATCH, "num_rows": 2000}),
    Case(epochs_of_accumulating_loop, "by hand", 3, _WHOLE),
    Case(explicit_epochs, "by hand", 3, {}),
    Case(explicit_steps, "by hand", 1, _BY_STEPS),
    *(Case(stated_batch, shape, 2, _BY_STEPS, shape == "by hand") for shape in _BY_STEPS_SHAPES),
    *(
        Case(follow, shape, 1, {}, shape == "by hand")
        for follow in (length_of_run, length_of_learner, scaled_rate)
        for shape in _BY_EPOCHS_SHAPES
    ),
    *(Case(follow, "trainer", 1, _BY_STEPS) for follow in (length_of_run, length_of_learner)),
    *(Case(follow, "explicit", 1, _BY_STEPS) for follow in (length_of_run, length_of_learner)),
    Case(rate_of_a_loop, "epochs", 3, _WHOLE | {"num_rows": _NUM_EXAMPLES, "rate_source": "own count"}, True),
    Case(rate_of_a_loop, "epochs", 3, _WHOLE | {"num_rows": _NUM_EXAMPLES, "rate_source": "epoch"}, True),
    Case(rate_after_restart, "trainer", 1, _BY_STEPS | _DECAY_BY_CALLBACK),
]


def follow_remedy(number: int) -> Outcome:
    """Run one of the `CASES`, and check the run that results."""
    case = CASES[number]
    outcome = Outcome(f"{case.follow.__name__} with {case.shape}")

    def operate(job: Job) -> None:
        expected = case.follow(job)
        job.wait_until(lambda: not job.running)
        outcome.problems += _check(job, expected)

    job = simulate(number, _scenario(case), operate)
    outcome.problems += scheduler.problems
    outcome.log = log_of(job)
    return outcome


def _scenario(case: Case) -> Scenario:
    recipe = Recipe(
        shape=case.shape,
        batch_size=2,
        accumulation=3,
        max_steps=None,
        num_epochs=2,
        data="table",
        num_rows=_NUM_EXAMPLES // 2,
        schedule="linear",
        warmup_steps=0,
        loss="mean",
        save_steps=0,
        saves_in_loop=False,
        finds_batch_size=False,
        compares_examples=True,
    )
    recipe = replace(recipe, **case.changes)
    return Scenario(
        recipe=recipe,
        machines=tuple(Machine(recipe, 1 / _BATCH, 0.1 * index) for index in range(case.num_machines)),
        step_seconds=1.0,
        num_fragments=None,
        states_length=case.states_length,
        states_batch=False,
        event="none",
        event_share=0.0,
    )


def _check(job: Job, expected: Expected) -> Iterator[str]:
    by_machine = {script.attempt.directory.name: script for script in job.scripts}
    latest = [script for script in by_machine.values() if not script.is_interrupted]
    if codes := [one.exit_code for one in (*latest, job.syncers[-1]) if one.exit_code != 0]:
        yield f"exit code: {codes}, after {latest[-1].terminal[-1:]}"
        return
    merged = [job.steps[mark] for mark in set.union(*read_marks(job.directory.model))]
    if not math.isclose(count(merged), expected.num_examples, rel_tol=_TOLERANCE):
        yield f"examples: the model has {count(merged)} instead of {expected.num_examples}"
    steps = [step for script in latest for step in script.attempt.steps if step.scheduled_rate]
    factor = median(step.applied_rate / step.scheduled_rate for step in steps)
    if not math.isclose(factor, expected.rate_factor, rel_tol=_TOLERANCE):
        yield f"rate: it is multiplied by {factor:.3g} instead of {expected.rate_factor:.3g}"
    if any(script.has_warned("but the run's") or script.has_warned("but the recipe's") for script in latest):
        yield "warning: a learner is said to differ from the run"
    status = job.directory.load_status()
    if (status.recipe_batch_size, status.recipe_total_steps) != (expected.batch_size, expected.num_steps):
        yield f"status: the recipe has {status.recipe_total_steps} steps of {status.recipe_batch_size} examples"
