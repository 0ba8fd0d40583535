"""Checks that a loop which resumes from a file of its own trains the whole run.

The run cannot see where such a loop continues. A kill just after a save loses steps that the loop has counted, so it
has fewer epochs or steps left than the run.
"""

import itertools
import random
from dataclasses import replace

from fault_simulation.scheduler import scheduler

from recipes.checks import check_exits
from recipes.compare import Outcome, log_of, simulate
from recipes.counts import draw_loop
from recipes.job import Job
from recipes.scenario import Machine, Scenario
from recipes.training import read_marks

_SAVED = [("model", "optimizer"), ("model", "optimizer", "scheduler")]
_KILLED = ["lone learner", "one of two learners", "all processes"]
# A loop that restores only its model cannot be told from one that starts again, and can end too early.
CASES = list(itertools.product(["epochs", "steps"], _KILLED, _SAVED))
_NUM_STEPS = 80
_NUM_EPOCHS = 4


def draw_case(seed: int) -> Scenario:
    """Draw a loop that saves four times. The seed also chooses one of ``CASES``."""
    unit, killed, saved = CASES[seed % len(CASES)]
    rng = random.Random(f"{seed} own checkpoint")
    scenario = draw_loop(seed)
    recipe = replace(
        scenario.recipe,
        shape=f"own {unit}",
        max_steps=_NUM_STEPS if unit == "steps" else None,
        num_epochs=_NUM_EPOCHS if unit == "epochs" else None,
        num_rows=scenario.recipe.step_size * _NUM_STEPS // _NUM_EPOCHS,
        rate_source="scheduler",
        schedule="linear" if "scheduler" in saved else "none",
        save_steps=_NUM_STEPS // _NUM_EPOCHS,
        saves_in_loop=False,
        saved_objects=saved,
    )
    slowdowns = [1] if killed == "lone learner" else [1, rng.choice([1, 1.5, 3])]
    example_seconds = scenario.step_seconds / recipe.step_size
    machines = tuple(Machine(recipe, one * example_seconds, rng.random()) for one in slowdowns)
    return replace(scenario, recipe=recipe, machines=machines, event=killed)


def check_own_checkpoint(seed: int) -> Outcome:
    """Kill a loop just after one of its saves, start it again, and compare the model with the recipe."""
    scenario = draw_case(seed)
    recipe = scenario.recipe
    outcome = Outcome(f"{scenario}, saves {' and '.join(recipe.saved_objects)}")

    def operate(job: Job) -> None:
        job.start()
        num_saves = scheduler.rng.randint(1, _NUM_EPOCHS - 1)
        job.wait_until(lambda: any(script.attempt.num_saves >= num_saves for script in job.scripts))
        saver = max(job.scripts, key=lambda script: script.attempt.num_saves)
        if scenario.event == "all processes":
            for program in job.running:
                program.kill()
            job.start()
        else:
            saver.kill()
            job.join(saver.attempt.machine)
        job.wait_until(lambda: not job.running)
        outcome.problems += check_exits(job)
        if outcome.problems:
            return
        marks = read_marks(job.directory.model)
        num_examples = sum(len(job.steps[mark].examples) for mark in set.union(*marks))
        num_planned = _NUM_STEPS * recipe.step_size
        outcome.summary += f", {num_examples} of {num_planned} examples"
        if num_examples < num_planned - (len(scenario.machines) * recipe.step_size if recipe.max_steps else 0):
            outcome.problems.append("too few examples")
        if read_marks(saver.attempt.directory / "final") != marks:
            outcome.problems.append("save: the model of the restarted script is not the final one")

    job = simulate(seed, scenario, operate)
    outcome.problems += scheduler.problems
    outcome.log = log_of(job)
    return outcome
