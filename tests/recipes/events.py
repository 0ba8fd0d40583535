"""The events that a seed chooses from. Each function starts a job, and returns when its user has done everything."""

import dataclasses

from fault_simulation.scheduler import scheduler
from fault_simulation.services import hf_diloco

from hf_diloco.storage.rollback import all_checkpoints, stored_scale
from recipes.job import Job, Script


def none(job: Job) -> None:
    job.start()


def late_join(job: Job) -> None:
    *others, late = job.scenario.machines
    job.start_syncer()
    for machine in others:
        job.join(machine)
    if _wait_for_event(job):
        job.join(late)


def departure(job: Job) -> None:
    job.start()
    if _wait_for_event(job):
        job.scripts[-1].terminate()


def crash(job: Job) -> None:
    job.start()
    if _wait_for_event(job):
        job.scripts[-1].kill()
        job.join(job.scenario.machines[-1])


def syncer_crash(job: Job) -> None:
    job.start()
    if _wait_for_event(job):
        job.syncers[-1].kill()
        scheduler.sleep(job.scenario.step_seconds * scheduler.rng.uniform(0.2, 2))
        job.start_syncer()


def stop(job: Job) -> None:
    job.start()
    if _wait_for_event(job) and _stop_run(job):
        job.start()


def branch(job: Job) -> None:
    """Stop the run, and complete the recipe in a branch of it."""
    job.start()
    if _wait_for_event(job) and _stop_run(job):
        copy = job.path.with_name("branch")
        job.branch_step = max(all_checkpoints(job.directory))
        hf_diloco("branch", job.path, copy, at=stored_scale(job.directory).step(job.branch_step))
        job.path = copy
        job.outputs = job.outputs.with_name("branch-outputs")
        job.start()


def lost_run(job: Job) -> None:
    """Stop the run, and start a new one from the checkpoints of the scripts, with the same batch."""
    job.start()
    if _wait_for_event(job) and _stop_run(job):
        job.path = job.path.with_name("new-run")
        job.start_syncer()
        step_size = job.recipe_that_counts().step_size
        by_batch = sorted(job.scripts, key=lambda script: script.attempt.recipe.step_size != step_size)
        # The manual asks for a learner with a checkpoint to connect first.
        first, *others = sorted(by_batch, key=lambda script: not _has_checkpoint(script))
        attempt = job.join(first.attempt.machine).attempt
        job.wait_until(lambda: attempt.steps)
        for script in others:
            job.join(script.attempt.machine)


def failed_attempt(job: Job) -> None:
    """Run out of memory in the first batch, and start again with a smaller one while the syncer keeps running."""
    machine = job.scenario.machines[-1]
    too_large = dataclasses.replace(machine.recipe, batch_size=4 * machine.recipe.batch_size, finds_batch_size=False)
    job.start_syncer()
    failed = job.join(machine, too_large)
    job.wait_until(failed.exited.is_set)
    for machine in job.scenario.machines:
        job.join(machine)


def other_budget(job: Job) -> None:
    """Add a machine with a larger token budget, and follow the remedy once it is refused."""
    *others, late = job.scenario.machines
    job.start_syncer()
    for machine in others:
        job.join(machine)
    job.wait_until(lambda: job.steps)
    refused = job.join(late, dataclasses.replace(late.recipe, token_budget=2 * late.recipe.token_budget))
    job.wait_until(refused.exited.is_set)
    if refused.has_said("same token budget"):
        job.join(late)


def _has_checkpoint(script: Script) -> bool:
    directory = script.attempt.directory
    return any(directory.glob("step_*")) or any(directory.rglob("checkpoint-*"))


def _wait_for_event(job: Job) -> bool:
    """Wait for the scenario's share of the shortest length that any machine has. Return whether it was reached."""
    scenario, recipe = job.scenario, job.scenario.recipe
    step_size = min(machine.recipe.step_size for machine in scenario.machines)
    num_examples = recipe.max_steps * step_size if recipe.max_steps else recipe.num_epochs * recipe.num_rows
    goal = scenario.event_share * num_examples
    is_due = job.wait_until(lambda: sum(len(step.examples) for step in job.steps) >= goal)
    scheduler.note(f"EVENT: {scenario.event}")
    return is_due


def _stop_run(job: Job) -> bool:
    """Run `hf-diloco stop`, and return whether the run has work left."""
    hf_diloco("stop", job.path, timeout_seconds=100 * job.scenario.step_seconds)
    for script in job.scripts:
        script.is_interrupted = True
        # A script that has not reached the syncer in time would keep waiting for it.
        if not script.attempt.steps:
            script.kill()
    return job.wait_until(lambda: not job.running) and job.directory.load_status().state != "finished"
